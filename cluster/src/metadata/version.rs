//! Which entries the log may carry.
//!
//! Nodes get a new version of the library one after the other, and one that finds an entry of a kind that it does not
//! know cannot continue. So new kinds wait: the log says what all members can read, and nobody proposes anything else.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Metadata, MetadataCommand, ReplicaCommand, StandbyCommand};
use crate::NodeId;
use crate::ddl_log::DdlCommand;
use crate::jobs::{JobCommand, JobKind};
use crate::row_log::RowLogCommand;

/// What a library can read of the log, one more with each release that adds kinds of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogVersion(pub u32);

/// The first release that can read version 1, 2, …
const RELEASES: [&str; 3] = ["0.1.0", "0.2.0", "0.3.0"];

impl LogVersion {
    /// The version of release 0.1.0, which does not report one.
    pub const FIRST: LogVersion = LogVersion(1);
    /// The version of this library.
    pub const OURS: LogVersion = LogVersion(RELEASES.len() as u32);

    /// The first release that can read it.
    pub fn release(self) -> &'static str {
        let at = self.0.saturating_sub(1) as usize;
        RELEASES.get(at).copied().unwrap_or("a later version")
    }

    /// What a release can read. One that is not known here is later, and reads all that this one does.
    pub fn of_release(release: &str) -> LogVersion {
        let at = RELEASES.iter().position(|known| *known == release);
        at.map_or(LogVersion::OURS, |at| LogVersion(at as u32 + 1))
    }
}

/// A log or a peer that reports no version is of release 0.1.0.
impl Default for LogVersion {
    fn default() -> Self {
        LogVersion::FIRST
    }
}

impl fmt::Display for LogVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl MetadataCommand {
    /// The first version that can read it. A new kind belongs to the version after the last
    /// release.
    pub fn since(&self) -> LogVersion {
        match self {
            MetadataCommand::RowLog(RowLogCommand::NoteRebuilt { .. }) => LogVersion(3),
            MetadataCommand::CreateCluster { .. }
            | MetadataCommand::AddNode { .. }
            | MetadataCommand::ActivateNode { .. }
            | MetadataCommand::RemoveNode { .. }
            | MetadataCommand::TakeSequenceBlock { .. }
            | MetadataCommand::SetSequence { .. }
            | MetadataCommand::AdmitNode { .. }
            | MetadataCommand::MarkDown { .. }
            | MetadataCommand::ReturnNode { .. }
            | MetadataCommand::RowLog(_)
            // Nobody else has the log that begins with it.
            | MetadataCommand::Restore(_)
            // It says that all can read it.
            | MetadataCommand::RaiseVersion { .. } => LogVersion(1),
            MetadataCommand::Ddl(command) => match command {
                DdlCommand::TakeToken { .. }
                | DdlCommand::RenewToken { .. }
                | DdlCommand::GiveUpToken { .. }
                | DdlCommand::ExpireToken { .. }
                | DdlCommand::BeginIncarnation { .. }
                | DdlCommand::Append(_)
                | DdlCommand::Settle { .. }
                | DdlCommand::NoteApplied { .. } => LogVersion(1),
                DdlCommand::StandInLine { .. } | DdlCommand::LeaveLine { .. } => LogVersion(2),
            },
            MetadataCommand::Job(JobCommand::Submit { kind, .. }) => match kind {
                JobKind::CreateIndex(_)
                | JobKind::Reindex { .. }
                | JobKind::DropIndex { .. }
                | JobKind::CreateTablespace { .. }
                | JobKind::DropTablespace { .. }
                | JobKind::MovePartition { .. }
                | JobKind::Rebalance(_)
                | JobKind::RemoveNode { .. } => LogVersion(1),
                JobKind::DistributeTable { .. }
                | JobKind::Redistribute(_)
                | JobKind::PinPartition { .. }
                | JobKind::CreateRestorePoint
                | JobKind::CreateReplica { .. }
                | JobKind::ReplaceNode { .. }
                | JobKind::RelieveNode { .. } => LogVersion(2),
            },
            MetadataCommand::Job(_) => LogVersion(1),
            MetadataCommand::Replicas { command: ReplicaCommand::RecordOutcome(_) | ReplicaCommand::LiftFence, .. }
            | MetadataCommand::Standby { command: StandbyCommand::SetZone { .. } | StandbyCommand::GiveUp { .. }, .. }
            | MetadataCommand::SetZone { .. }
            | MetadataCommand::AdvanceEpoch { .. }
            | MetadataCommand::InEpoch(..) => LogVersion(3),
            MetadataCommand::AddWitness { .. }
            | MetadataCommand::SetAddress { .. }
            | MetadataCommand::NoteStop { .. }
            | MetadataCommand::NoteServer { .. }
            | MetadataCommand::AcceptCopy { .. }
            | MetadataCommand::TakeBack(_)
            | MetadataCommand::Standby { .. }
            | MetadataCommand::Replicas { .. } => LogVersion(2),
        }
    }
}

impl Metadata {
    /// The highest version that every member and every standby can read; `None` while one has not reported its own.
    pub fn readable_by_all(
        &self,
        version_of: impl Fn(NodeId) -> Option<LogVersion>,
    ) -> Option<LogVersion> {
        let members = self.nodes().map(|member| version_of(member.id));
        let standbys = self.standbys().values().map(|standby| Some(standby.reads));
        members.chain(standbys).collect::<Option<Vec<_>>>()?.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemIdentifier;
    use crate::metadata::founded::founded;

    /// A cluster of nodes 1 and 2.
    fn cluster() -> Metadata {
        let mut metadata = founded();
        let (name, connstr) = (String::new(), "host=two".into());
        let system_identifier = SystemIdentifier(2);
        metadata.apply(MetadataCommand::AddNode { name, connstr, system_identifier });
        metadata
    }

    #[test]
    fn the_version_of_a_log_only_grows() {
        let mut metadata = cluster();
        assert_eq!(metadata.version(), LogVersion::FIRST, "a log that does not say");
        for (to, then) in [(3, 3), (2, 3), (4, 4)] {
            metadata.apply(MetadataCommand::RaiseVersion { to: LogVersion(to) });
            assert_eq!(metadata.version(), LogVersion(then));
        }
        let stored = serde_json::to_string(&metadata).expect("JSON");
        assert_eq!(serde_json::from_str::<Metadata>(&stored).expect("readable"), metadata);
    }

    #[test]
    fn a_new_kind_of_entry_waits_for_all_members_and_their_standbys() {
        let mut metadata = cluster();
        let readable = |metadata: &Metadata, second| {
            metadata.readable_by_all(|node| match node.0 {
                1 => Some(LogVersion(9)),
                _ => second,
            })
        };
        assert_eq!(readable(&metadata, None), None, "one that has not answered may be old");
        assert_eq!(readable(&metadata, Some(LogVersion(1))), Some(LogVersion(1)));
        assert_eq!(readable(&metadata, Some(LogVersion(9))), Some(LogVersion(9)));
        let (connstr, name) = ("host=three".into(), "s".into());
        let command = StandbyCommand::Add { connstr, name };
        metadata.apply(MetadataCommand::Standby { node: NodeId(1), command });
        assert_eq!(readable(&metadata, Some(LogVersion(9))), Some(LogVersion(2)));
    }

    #[test]
    fn releases_and_versions_belong_together() {
        assert_eq!(LogVersion::OURS.release(), env!("CARGO_PKG_VERSION"));
        for version in [LogVersion::FIRST, LogVersion::OURS] {
            assert_eq!(LogVersion::of_release(version.release()), version);
        }
        assert_eq!(LogVersion::of_release("99.0"), LogVersion::OURS);
    }
}
