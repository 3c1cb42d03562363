//! All orders of events of two sessions that take one advisory lock, by the real steps of `cluster::advisory`.
//!
//! The *holder* takes the lock, writes a row on a node that is no arbiter, and commits. The *rival* takes the lock and
//! reads that row. Each may believe a node to be down, and the holder's sessions with other nodes may end unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use cluster::NodeId;
use cluster::advisory::{self, Held, Locker, Nodes, Place};
use stateright::{Checker, Model, Property};

use crate::replay::{Replay, next_step};
use crate::require;

const MEMBERS: [NodeId; 5] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
const WITH_ROW: NodeId = NodeId(4);
const OF_RIVAL: NodeId = NodeId(5);

const RIVAL_SEES_COMMIT: &str = "a later holder sees what was committed under the lock";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Safeguard {
    /// A new holder waits for the guards.
    Guards,
    /// A prepared part keeps its guard.
    PartKeepsGuard,
    /// The arbiters are asked before a commit that has had to take a guard.
    ArbitersAreAsked,
    /// An arbiter that has got the lock back counts only after the others have answered.
    RestoredCountsLater,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Lock,
    Guard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Owner {
    Rival,
    HoldersTransaction,
    HoldersSession,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Take(Kind, NodeId),
    Hold(NodeId),
    IsGone {
        node: NodeId,
        must_answer: bool,
    },
    /// The lock function returns to the holder.
    Return,
    EndTransaction,
    Commit,
    Read,
}

/// What is fixed during a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Setup {
    of_holder: NodeId,
    is_session_level: bool,
    /// The nodes that the holder and the rival believe to be down when they take the lock.
    down_for_holder: Option<NodeId>,
    down_for_rival: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Row {
    Uncommitted,
    /// The commit is decided, and its part is still prepared.
    Prepared,
    Visible,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    setup: Setup,
    holder: Vec<bool>,
    rival: Vec<bool>,
    owners: BTreeMap<(Kind, NodeId), Owner>,
    /// The nodes on which the holder's session has ended during its transaction, which cannot use them any more.
    broken: BTreeSet<NodeId>,
    has_returned: bool,
    row: Row,
    /// Whether the rival has had the lock after the holder, and has not seen the row.
    is_missed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    HolderGoesOn { notices_end: bool },
    RivalGoesOn,
    SessionEnds(NodeId),
    PartIsCommitted,
}

struct Session<'a, 'b> {
    replay: &'a Replay<'b, Step>,
    me: NodeId,
    held: Vec<Held<()>>,
    left_out: Option<Safeguard>,
}

impl Session<'_, '_> {
    fn nodes_without(&self, down: Option<NodeId>) -> Nodes {
        let active = MEMBERS.into_iter().filter(|node| Some(*node) != down).collect();
        Nodes { me: self.me, arbiters: advisory::arbiters(MEMBERS), active, lease_term: Some(1) }
    }

    fn place(&self, node: NodeId) -> Place {
        Place { node, session: (node != self.me).then_some(0) }
    }

    async fn be_holder(mut self, setup: Setup) -> Result<bool, ()> {
        let nodes = self.nodes_without(setup.down_for_holder);
        if setup.is_session_level {
            let mut held = Held::of_session((), &nodes);
            let is_taken = advisory::take_for_session(&mut self, &mut held, &nodes, true).await?;
            require(is_taken).ok_or(())?;
            self.held.push(held);
            self.replay.take(Step::Return).await;
            self.replay.take(Step::EndTransaction).await;
            advisory::check(&mut self, &[]).await?;
            advisory::restore_places(&mut self).await?;
        } else {
            advisory::take_with_guards(&mut self, (), &nodes, true).await?;
            let places = nodes.places().map(|node| self.place(node)).collect();
            self.held.push(Held::of_transaction((), places, 1, &nodes));
            self.replay.take(Step::Return).await;
        }
        advisory::before_commit(&mut self, &[WITH_ROW]).await?;
        Ok(self.replay.take(Step::Commit).await)
    }

    async fn be_rival(mut self, setup: Setup) -> Result<bool, ()> {
        let nodes = self.nodes_without(setup.down_for_rival);
        advisory::take_with_guards(&mut self, (), &nodes, true).await?;
        Ok(self.replay.take(Step::Read).await)
    }
}

impl Locker for Session<'_, '_> {
    type Lock = ();
    type Error = ();

    fn with_held<T>(&mut self, work: impl FnOnce(&mut Vec<Held<()>>) -> T) -> T {
        if self.left_out == Some(Safeguard::RestoredCountsLater) {
            self.held.iter_mut().for_each(|held| held.restored.clear());
        }
        work(&mut self.held)
    }

    fn nodes(&mut self) -> Result<Option<Nodes>, ()> {
        Ok(Some(self.nodes_without(None)))
    }

    fn give_up(&mut self, _: Vec<Held<()>>) {}

    async fn take(&mut self, (): (), node: NodeId, _: bool) -> Result<bool, ()> {
        Ok(self.replay.take(Step::Take(Kind::Lock, node)).await)
    }

    async fn take_guard(&mut self, (): (), node: NodeId, _: bool) -> Result<bool, ()> {
        // The guards on other nodes protect no row.
        let is_skipped = self.left_out == Some(Safeguard::Guards) || node != WITH_ROW;
        Ok(is_skipped || self.replay.take(Step::Take(Kind::Guard, node)).await)
    }

    async fn hold(&mut self, (): (), node: NodeId) -> Result<Option<Place>, ()> {
        Ok(self.replay.take(Step::Hold(node)).await.then(|| self.place(node)))
    }

    async fn can_use(&mut self, _: NodeId, _: &Nodes) -> Result<bool, ()> {
        Ok(true)
    }

    async fn is_gone(&mut self, place: Place, must_answer: bool) -> Result<bool, ()> {
        let must_answer = must_answer && self.left_out != Some(Safeguard::ArbitersAreAsked);
        let step = Step::IsGone { node: place.node, must_answer };
        Ok(place.session.is_some() && self.replay.take(step).await)
    }
}

/// The protocol, without one of its safeguards or with all.
struct Protocol {
    left_out: Option<Safeguard>,
}

impl Protocol {
    fn session<'a, 'b>(&self, replay: &'a Replay<'b, Step>, me: NodeId) -> Session<'a, 'b> {
        Session { replay, me, held: Vec::new(), left_out: self.left_out }
    }

    fn run_holder(&self, world: &mut World, notices_end: bool) -> Option<()> {
        let (setup, mut answer) = (world.setup, true);
        let protocol = async |replay: &Replay<Step>| {
            self.session(replay, setup.of_holder).be_holder(setup).await
        };
        match next_step(&world.holder, protocol)? {
            Step::Take(kind, node) => {
                require(!world.broken.contains(&node))?;
                let owner = world.owners.entry((kind, node)).or_insert(Owner::HoldersTransaction);
                require(*owner != Owner::Rival)?;
            }
            Step::Hold(node) => {
                require(!world.broken.contains(&node))?;
                answer = world.owners.get(&(Kind::Lock, node)) != Some(&Owner::Rival);
                world.owners.extend(answer.then_some(((Kind::Lock, node), Owner::HoldersSession)));
            }
            Step::IsGone { node, must_answer } => {
                let has_ended =
                    world.owners.get(&(Kind::Lock, node)).is_none_or(|it| *it == Owner::Rival);
                answer = has_ended && (must_answer || notices_end);
            }
            Step::Return => world.has_returned = true,
            Step::EndTransaction => {
                world.owners.retain(|_, owner| *owner != Owner::HoldersTransaction);
                world.broken.clear();
            }
            // The holder's node crashes at once, which frees all but what is prepared.
            Step::Commit => {
                require(!world.broken.contains(&WITH_ROW))?;
                let keeps_guard = self.left_out != Some(Safeguard::PartKeepsGuard);
                world.owners.retain(|(kind, _), it| {
                    *it == Owner::Rival || (keeps_guard && *kind == Kind::Guard)
                });
                world.row = Row::Prepared;
            }
            Step::Read => unreachable!("a step of the rival"),
        }
        world.holder.push(answer);
        Some(())
    }

    fn run_rival(&self, world: &mut World) -> Option<()> {
        let protocol = async |replay: &Replay<Step>| {
            self.session(replay, OF_RIVAL).be_rival(world.setup).await
        };
        match next_step(&world.rival, protocol)? {
            Step::Take(kind, node) => {
                require(world.owners.insert((kind, node), Owner::Rival).is_none())?
            }
            Step::Read => {
                world.is_missed = world.has_returned && world.row != Row::Visible;
                world.owners.retain(|_, owner| *owner != Owner::Rival);
            }
            step => unreachable!("{step:?} is a step of the holder"),
        }
        world.rival.push(true);
        Some(())
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        let mut setups = Vec::new();
        for of_holder in [NodeId(3), NodeId(5)] {
            for is_session_level in [false, true] {
                for down_for_holder in [None, Some(NodeId(1)), Some(WITH_ROW)] {
                    for down_for_rival in [None, Some(1), Some(2), Some(3)].map(|id| id.map(NodeId))
                    {
                        setups.push(Setup {
                            of_holder,
                            is_session_level,
                            down_for_holder,
                            down_for_rival,
                        });
                    }
                }
            }
        }
        let world = |setup| {
            let (holder, rival, owners, broken, has_returned, is_missed) = Default::default();
            World {
                setup,
                holder,
                rival,
                owners,
                broken,
                has_returned,
                row: Row::Uncommitted,
                is_missed,
            }
        };
        setups.into_iter().map(world).collect()
    }

    fn actions(&self, _: &World, events: &mut Vec<Event>) {
        events.extend([false, true].map(|notices_end| Event::HolderGoesOn { notices_end }));
        events.extend(MEMBERS.map(Event::SessionEnds));
        events.extend([Event::RivalGoesOn, Event::PartIsCommitted]);
    }

    fn next_state(&self, before: &World, event: Event) -> Option<World> {
        let mut world = before.clone();
        match event {
            Event::HolderGoesOn { notices_end } => self.run_holder(&mut world, notices_end)?,
            Event::RivalGoesOn => self.run_rival(&mut world)?,
            Event::SessionEnds(node) => {
                require(node != world.setup.of_holder && world.row == Row::Uncommitted)?;
                world.owners.retain(|(_, at), owner| *at != node || *owner == Owner::Rival);
                require(world.owners != before.owners)?;
                world.broken.insert(node);
            }
            Event::PartIsCommitted => {
                require(world.row == Row::Prepared)?;
                world.owners.retain(|_, owner| *owner == Owner::Rival);
                world.row = Row::Visible;
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(RIVAL_SEES_COMMIT, |_, it: &World| {
                it.row == Row::Uncommitted || !it.is_missed
            }),
            Property::sometimes(
                "the rival gets a lock that the holder has lost",
                |_, it: &World| it.is_missed,
            ),
            Property::sometimes(
                "the holder commits after the loss of an arbiter",
                |_, it: &World| it.row == Row::Visible && !it.broken.is_empty(),
            ),
        ]
    }
}

#[test]
fn a_session_that_has_lost_its_lock_commits_nothing() {
    Protocol { left_out: None }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_safeguard_is_needed() {
    use Safeguard::*;
    for safeguard in [Guards, PartKeepsGuard, ArbitersAreAsked, RestoredCountsLater] {
        let checked = Protocol { left_out: Some(safeguard) }.checker().spawn_bfs().join();
        assert!(
            checked.discovery(RIVAL_SEES_COMMIT).is_some(),
            "nothing goes wrong without {safeguard:?}"
        );
    }
}
