//! Which commands are proposed again when their answer was lost with a leader.

use super::{Metadata, MetadataCommand, Refusal, StandbyCommand};
use crate::ddl_log::DdlCommand;
use crate::jobs::JobCommand;
use crate::row_log::{RowLogCommand, RowLogRefusal};

impl MetadataCommand {
    /// Whether applying the command a second time does no harm.
    pub fn may_be_repeated(&self) -> bool {
        match self {
            Self::InEpoch(_, command) => command.may_be_repeated(),
            // A block whose answer was lost only leaves a gap.
            Self::TakeSequenceBlock { .. }
            | Self::SetSequence { .. }
            // The key of a job prevents a second one.
            | Self::Job(JobCommand::Submit { .. })
            | Self::Ddl(DdlCommand::StandInLine { .. })
            | Self::AddNode { .. }
            | Self::AddWitness { .. }
            | Self::AdmitNode { .. }
            | Self::AdvanceEpoch { .. }
            | Self::SetAddress { .. }
            | Self::SetZone { .. }
            | Self::RowLog(RowLogCommand::Add { .. } | RowLogCommand::Remove { .. }) => true,
            Self::Standby { command, .. } => matches!(
                command,
                StandbyCommand::Add { .. } | StandbyCommand::Remove | StandbyCommand::SetZone { .. }
            ),
            _ => false,
        }
    }

    /// Whether a repetition was refused because what the command asks for is done. `metadata` is from after the refusal.
    pub fn is_refused_as_done(&self, refusal: &Refusal, metadata: &Metadata) -> bool {
        match (self, refusal) {
            (Self::InEpoch(epoch, command), _) => match **command {
                Self::AdvanceEpoch { announces } => {
                    metadata.epoch() == epoch + 1 && metadata.is_activation_announced() == announces
                }
                _ => command.is_refused_as_done(refusal, metadata),
            },
            (Self::AdmitNode { node, .. }, _) => {
                metadata.node(*node).is_some_and(|it| it.state.holds_schema())
            }
            (Self::Standby { command: StandbyCommand::Remove, .. }, Refusal::NoStandby { .. }) => {
                true
            }
            (Self::RowLog(command), Refusal::RowLog(refusal)) => matches!(
                (command, refusal),
                (RowLogCommand::Add { .. }, RowLogRefusal::NameTaken { .. })
                    | (RowLogCommand::Remove { .. }, RowLogRefusal::UnknownLog { .. })
            ),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::founded::started;
    use super::super::{Decided, Outcome};
    use super::*;
    use crate::NodeId;
    use crate::row_log::RowLogId;

    /// Applies a command, and returns whether a client that has repeated it takes it for applied.
    fn succeeds(decided: &mut Decided, command: &MetadataCommand) -> bool {
        assert!(command.may_be_repeated());
        match decided.apply(command.clone()) {
            Outcome::Refused(refusal) => command.is_refused_as_done(&refusal, &decided.metadata),
            _ => true,
        }
    }

    fn announcement(epoch: u64, announces: bool) -> MetadataCommand {
        MetadataCommand::InEpoch(epoch, Box::new(MetadataCommand::AdvanceEpoch { announces }))
    }

    #[test]
    fn a_repeated_command_succeeds_and_changes_nothing() {
        let mut decided = Decided { metadata: started().into(), ..Decided::default() };
        let of_standby = |command| MetadataCommand::Standby { node: NodeId(1), command };
        for command in [
            MetadataCommand::SetZone { node: NodeId(1), zone: Some("east".into()) },
            of_standby(StandbyCommand::Add { connstr: "host=s".into(), name: "s".into() }),
            of_standby(StandbyCommand::Remove),
            MetadataCommand::RowLog(RowLogCommand::Add { name: "l".into() }),
            MetadataCommand::RowLog(RowLogCommand::Remove { log: RowLogId(1) }),
            announcement(decided.metadata.epoch(), true),
        ] {
            assert!(!matches!(decided.apply(command.clone()), Outcome::Refused(_)), "{command:?}");
            let once = decided.clone();
            assert!(succeeds(&mut decided, &command), "{command:?}");
            assert_eq!(decided, once);
        }
    }

    #[test]
    fn a_refusal_for_another_reason_stands() {
        let mut decided = Decided { metadata: started().into(), ..Decided::default() };
        let epoch = decided.metadata.epoch();
        assert!(succeeds(&mut decided, &announcement(epoch, false)));
        assert!(!succeeds(&mut decided, &announcement(epoch, true)));
        let command = StandbyCommand::Remove;
        assert!(!succeeds(&mut decided, &MetadataCommand::Standby { node: NodeId(9), command }));
    }
}
