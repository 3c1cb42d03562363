//! Which nodes a running statement goes to, and which of its values each one gets.
#![allow(unsafe_code)]

use cluster::NodeId;
use cluster::sharding::Share;
use pg::{Error, Report};
use pgrx::pg_sys;

use super::Running;
use crate::cluster_map;
use crate::node_statement::arrays::{Owners, elements, owners_of, part_of};
use crate::node_statement::private::{Cut, Fragment, Writing};
use crate::router::routed::Key;

impl Running {
    /// Finds the node of each row of the sources, and of each listed value.
    pub(super) fn find_owners(&mut self) -> Result<(), Error> {
        let Fragment { cuts, key, is_list, .. } = &self.fragment;
        let Some(map) = cluster_map::map() else { return Ok(()) };
        if cuts.is_empty() && !is_list {
            return Ok(());
        }
        let placement = map.placement(self.fragment.group)?;
        for cut in cuts {
            // SAFETY: the sources have been read.
            self.owners.push(unsafe { owners_of(cut, &self.columns, &placement) });
        }
        if let [Key { parameter: Some(at), function, collation }] = key.as_slice()
            && *is_list
        {
            let mut owners = Owners::of([(*function, *collation)].into_iter(), &placement);
            // SAFETY: the values have been evaluated; this one is an array.
            unsafe {
                if !*self.parameters.nulls.add(*at) {
                    let values = elements(*self.parameters.values.add(*at)).into_iter();
                    let mut owner = |value: Option<_>| value.map(|_| owners.owner(&[value]));
                    self.listed = values.map(&mut owner).collect();
                }
            }
        }
        Ok(())
    }

    /// The parameter values for `node`. Divided sources and lists contain only that node's elements.
    ///
    /// # Safety
    /// The values have been evaluated; the query's memory context is current.
    pub(super) unsafe fn values_for(&self, node: NodeId) -> (*mut pg_sys::Datum, *mut bool) {
        let (all, mut nulls) = (self.parameters.values, self.parameters.nulls);
        let count = self.types.len();
        if let Some(spread) = self.fragment.spread {
            // SAFETY: the values have been evaluated; the query's memory context is current; an entry for each value.
            unsafe {
                nulls = pg_sys::palloc(count).cast();
                nulls.copy_from_nonoverlapping(self.parameters.nulls, count);
                spread.leave_out(nulls, &self.listed, node);
            }
        }
        let splits_list = self.fragment.splits_list && !self.listed.is_empty();
        if self.owners.is_empty() && !splits_list {
            return (all, nulls);
        }
        // SAFETY: the values have been evaluated; the query's memory context is current; an entry for each value.
        unsafe {
            let size = count * size_of::<pg_sys::Datum>();
            let values: *mut pg_sys::Datum = pg_sys::palloc(size).cast();
            values.copy_from_nonoverlapping(all, count);
            if let [Key { parameter: Some(at), .. }] = self.fragment.key.as_slice()
                && splits_list
            {
                let is_there = |row: usize| self.listed.get(row) == Some(&Some(node));
                *values.add(*at) = part_of(*values.add(*at), is_there);
            }
            for (value, column) in &self.fragment.gathered {
                let is_in = |cut: &Cut| (cut.first..cut.first + cut.count).contains(column);
                if let Some(at) = self.fragment.cuts.iter().position(is_in)
                    && !*self.parameters.nulls.add(*value)
                {
                    *values.add(*value) =
                        part_of(*values.add(*value), |row| self.owners[at].get(row) == Some(&node));
                }
            }
            (values, nulls)
        }
    }

    /// The other nodes to ask, each with the partitions that it is believed to hold, and whether this node may have
    /// rows.
    pub fn shares(&self) -> Result<(Vec<(NodeId, Share)>, bool), Error> {
        let Some(map) = cluster_map::map() else {
            return Err(Report::internal("a fragment is run outside of a cluster").into());
        };
        let group = self.fragment.group;
        let placement = map.placement(group)?;
        let mut nodes: Vec<NodeId> = placement.to_vec();
        nodes.sort_unstable();
        nodes.dedup();
        if let Some(owners) = self.owners(&placement) {
            nodes.retain(|node| owners.contains(node));
        }
        if self.fragment.writing != Writing::No {
            let cuts = self.fragment.cuts.iter().zip(&self.owners);
            for (_, owners) in cuts.filter(|(cut, _)| cut.is_in_each_row) {
                nodes.retain(|node| owners.contains(node));
            }
        }
        let is_here = nodes.iter().any(|node| Some(*node) == self.here);
        let others = nodes.into_iter().filter(|node| Some(*node) != self.here);
        let share = |node| (node, Share::of(group, &placement, node));
        Ok((others.map(share).collect(), is_here))
    }

    /// The nodes that have all rows, if it is known which values the distribution columns have.
    fn owners(&self, placement: &[NodeId]) -> Option<Vec<NodeId>> {
        let key = &self.fragment.key;
        if key.is_empty() || !self.is_evaluated || placement.is_empty() {
            return None;
        }
        if self.fragment.is_list {
            return Some(self.listed.iter().flatten().copied().collect());
        }
        let parts = key.iter().map(|part| part.parameter).collect::<Option<Vec<_>>>()?;
        // SAFETY: the values were evaluated, one for each parameter.
        unsafe {
            let value = |at: &usize| {
                (!*self.parameters.nulls.add(*at)).then(|| *self.parameters.values.add(*at))
            };
            let values: Vec<_> = parts.iter().map(value).collect();
            let functions = key.iter().map(|part| (part.function, part.collation));
            Some(vec![Owners::of(functions, placement).owner(&values)])
        }
    }
}
