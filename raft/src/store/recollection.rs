//! What the file remembers, before Raft runs on it.

use std::collections::BTreeMap;

use cluster::NodeId;
use cluster::ddl_log::DdlCommand;
use cluster::metadata::{Decided, Metadata, MetadataCommand};
use cluster::txn::Incarnation;
use openraft::EntryPayload;
use redb::ReadableTable;

use super::file::{COMMITTED, LOG, VOTE};
use super::snapshot::StoredSnapshot;
use super::{StoreError, StoreFile};
use crate::type_config::{Entry, LogId, StoredMembership, Vote, log_index};

/// What a node knew when it last wrote to its store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recollection {
    /// The metadata as of the last snapshot.
    pub(crate) metadata: Metadata,
    /// The log's membership, committed or not.
    pub(crate) membership: StoredMembership,
    /// The end of the log.
    pub(crate) last_log: cluster::LogIndex,
    /// The last term in which this node has voted or followed.
    pub(crate) term: u64,
    incarnations: BTreeMap<NodeId, Incarnation>,
}

impl Recollection {
    /// Whether there is no log at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.last_log == cluster::LogIndex(0) && self.membership.nodes().next().is_none()
    }

    /// The last incarnation of a member that the log has, committed or not: the server that proposed it did run.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.incarnations.get(&node).copied().max(self.metadata.incarnation_of(node))
    }
}

impl StoreFile {
    /// What was decided up to the last entry that is known to be committed, as a start of
    /// Raft would find it.
    pub(crate) fn decided(&self) -> Result<(cluster::LogIndex, Decided), StoreError> {
        let (last, mut decided) = match StoredSnapshot::load(self)? {
            Some(StoredSnapshot { meta, decided }) => (meta.last_log_id, decided),
            None => Default::default(),
        };
        let committed = self.value::<Option<LogId>>(COMMITTED)?.flatten().max(last);
        let first = last.map_or(0, |last| last.index + 1);
        let end = committed.map_or(0, |committed| committed.index + 1);
        self.read(|transaction| {
            for entry in transaction.open_table(LOG)?.range(first..end.max(first))? {
                let (_, json) = entry?;
                let entry: Entry = serde_json::from_slice(json.value())?;
                if let EntryPayload::Normal(command) = entry.payload {
                    decided.apply(command);
                }
            }
            Ok(())
        })?;
        Ok((log_index(committed), decided))
    }

    /// Reads the snapshot, the vote and all log entries.
    pub(crate) fn recollect(&self) -> Result<Recollection, StoreError> {
        let mut found = Recollection::default();
        if let Some(StoredSnapshot { meta, decided }) = StoredSnapshot::load(self)? {
            found.metadata = Metadata::clone(&decided.metadata);
            found.last_log = log_index(meta.last_log_id);
            found.membership = meta.last_membership;
        }
        found.term = self.value::<Vote>(VOTE)?.map_or(0, |vote| vote.leader_id.term);
        self.read(|transaction| {
            for entry in transaction.open_table(LOG)?.iter()? {
                let (_, json) = entry?;
                found.add_entry(serde_json::from_slice(json.value())?);
            }
            Ok(())
        })?;
        Ok(found)
    }
}

impl Recollection {
    fn add_entry(&mut self, entry: Entry) {
        self.last_log = self.last_log.max(log_index(Some(entry.log_id)));
        match entry.payload {
            EntryPayload::Normal(MetadataCommand::Ddl(DdlCommand::BeginIncarnation {
                node,
                incarnation,
            })) => {
                let known = self.incarnations.entry(node).or_insert(incarnation);
                *known = incarnation.max(*known);
            }
            EntryPayload::Membership(membership)
                if Some(entry.log_id) > *self.membership.log_id() =>
            {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            _ => {}
        }
    }
}
