//! What the nodes have reported about statements, by their texts without literals.

use std::collections::HashMap;
use std::hash::{BuildHasher, DefaultHasher, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use cluster::TableId;
use cluster::gateway::{Effects, KeyType, Route, Source};

use super::hash::add_column;
use super::text::value_of;
use super::wire::{Bind, Value};

/// When there are this many patterns, those that are not in use are forgotten.
const MOST_PATTERNS: usize = 100_000;

/// Where a transaction should run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    FirstNode,
    AnyNode,
    /// On the node that has this hash of a colocation group.
    Key(TableId, u64),
}

/// The place of a value in all statements of a pattern.
#[derive(Clone, Copy)]
enum Place {
    Parameter(usize),
    /// The literal with this index.
    Literal(usize),
}

struct Learned {
    effects: Effects,
    key: Option<(TableId, Vec<(KeyType, Place)>)>,
}

/// What is known of the statements that differ only in their literals.
#[derive(Default)]
pub struct Pattern {
    learned: RwLock<Option<Learned>>,
    is_confined: AtomicBool,
    is_reported: AtomicBool,
}

impl Pattern {
    /// Keeps a node's report about a statement with these literals.
    pub fn learn(&self, route: &Route, literals: &[Range<usize>]) {
        let place = |(kind, source): &(KeyType, Source)| match *source {
            Source::Parameter(index) => Some((*kind, Place::Parameter(index))),
            Source::Literal(at) => {
                let index = literals.binary_search_by_key(&at, |literal| literal.start).ok()?;
                Some((*kind, Place::Literal(index)))
            }
        };
        let key = route.key.as_ref().and_then(|key| {
            Some((key.group, key.columns.iter().map(place).collect::<Option<_>>()?))
        });
        *self.learned.write().unwrap_or_else(PoisonError::into_inner) =
            Some(Learned { effects: route.effects, key });
    }

    /// Keeps the transactions that begin with such a statement on the first node, for good.
    pub fn confine(&self) {
        self.is_confined.store(true, Ordering::Relaxed);
    }

    /// True once, as soon as the pattern both is confined and has a route that it would take otherwise.
    pub fn take_news_of_confinement(&self) -> bool {
        self.is_confined.load(Ordering::Relaxed)
            && self.learned.read().unwrap_or_else(PoisonError::into_inner).is_some()
            && !self.is_reported.swap(true, Ordering::Relaxed)
    }

    /// Where a statement of this pattern runs best, and what it may do if that is known.
    pub fn route(
        &self,
        sql: &[u8],
        literals: &[Range<usize>],
        bind: Option<Bind<'_>>,
    ) -> (Target, Option<Effects>) {
        let learned = self.learned.read().unwrap_or_else(PoisonError::into_inner);
        let Some(learned) = learned.as_ref().filter(|_| !self.is_confined.load(Ordering::Relaxed))
        else {
            return (Target::FirstNode, None);
        };
        let add = |hash, (kind, place): &(KeyType, Place)| match *place {
            Place::Parameter(index) => add_column(hash, *kind, &bind?.value(index)?),
            Place::Literal(index) => {
                let bytes = &value_of(&sql[literals.get(index)?.clone()])?;
                add_column(hash, *kind, &Value { bytes, is_binary: false })
            }
        };
        let by_key = learned.key.as_ref().and_then(|(group, columns)| {
            Some(Target::Key(*group, columns.iter().try_fold(0, add)?))
        });
        (by_key.unwrap_or(Target::AnyNode), Some(learned.effects))
    }
}

/// The patterns of all clients.
#[derive(Default)]
pub struct Routes {
    patterns: RwLock<HashMap<u64, Arc<Pattern>>>,
    /// The key of all digests, so that no client can make those of two texts equal.
    secret: RandomState,
}

impl Routes {
    pub fn hasher(&self) -> DefaultHasher {
        self.secret.build_hasher()
    }

    /// The pattern with this digest, which may be new.
    pub fn pattern(&self, digest: u64) -> Arc<Pattern> {
        if let Some(known) =
            self.patterns.read().unwrap_or_else(PoisonError::into_inner).get(&digest)
        {
            return known.clone();
        }
        let mut patterns = self.patterns.write().unwrap_or_else(PoisonError::into_inner);
        if patterns.len() >= MOST_PATTERNS {
            // Forgetting that a pattern with a route is confined could cost a client an error.
            patterns.retain(|_, it| {
                let has_route = it.learned.read().is_ok_and(|learned| learned.is_some());
                Arc::strong_count(it) > 1 || (has_route && it.is_confined.load(Ordering::Relaxed))
            });
            if patterns.len() >= MOST_PATTERNS / 2 {
                patterns.clear();
            }
        }
        patterns.entry(digest).or_default().clone()
    }
}
