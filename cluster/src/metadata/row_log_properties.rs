//! Whatever is proposed in whatever order: of two transactions that depend on
//! each other's rows and did not see each other, one is refused; nothing that
//! was accepted is lost before all have it.

use super::{Decided, FailoverOutcome, Outcome};
use crate::ddl_log::{DdlCommand, DdlEntry, DdlPosition, EntryKind, TokenHolder};
use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::command::MetadataCommand;
use super::founded::founded;
use super::state::Metadata;
use crate::ids::{NodeId, SystemIdentifier, TableId, TokenId};
use crate::row_log::*;
use crate::txn::{Incarnation, TransactionName};

const LOG: RowLogId = RowLogId(1);
const TABLE: TableId = TableId(5);

fn metadata(nodes: u32) -> Metadata {
    let mut metadata = founded();
    for id in 2..=nodes {
        let (name, connstr) = (String::new(), format!("host=h{id}"));
        let system_identifier = SystemIdentifier(id.into());
        metadata.apply(MetadataCommand::AddNode { name, connstr, system_identifier });
        metadata.apply(MetadataCommand::ActivateNode { node: NodeId(id) });
    }
    metadata
}

fn logs() -> RowLogs {
    let mut logs = RowLogs::default();
    let added = logs.apply(RowLogCommand::Add { name: "events".into() }, &Metadata::default());
    assert_eq!(added, Ok(Some(RowLogAnswer::Added { log: LOG })));
    logs
}

fn transaction(node: u32, xid: u64) -> TransactionName {
    TransactionName { coordinator: NodeId(node), incarnation: Incarnation(1), xid }
}

fn footprint(base: u64, keys: &[u64]) -> TableFootprint {
    let keys = vec![(RowLogPosition(base), keys.to_vec())];
    TableFootprint { keys, ..TableFootprint::new(TABLE, TokenId(0)) }
}

fn entry(xid: u64, kind: RowEntryKind, table: TableFootprint) -> RowEntry {
    let footprint = Footprint { tables: vec![table] };
    let part = Arc::new(RowPart { log: LOG, footprint, changes: Bytes(vec![7; 3]), pieces: 0 });
    RowEntry { transaction: transaction(1, xid), kind, parts: vec![part] }
}

fn append(logs: &mut RowLogs, xid: u64, table: TableFootprint) -> Result<u64, RowLogRefusal> {
    append_as(logs, entry(xid, RowEntryKind::Complete, table))
}

fn append_as(logs: &mut RowLogs, entry: RowEntry) -> Result<u64, RowLogRefusal> {
    match logs.apply(RowLogCommand::Append(entry), &metadata(3))? {
        Some(RowLogAnswer::Accepted { positions }) => Ok(positions[0].1.0),
        other => panic!("{other:?}"),
    }
}

fn conflict(position: u64) -> RowLogRefusal {
    let position = RowLogPosition(position);
    RowLogRefusal::Conflict { log: "events".into(), table: TABLE, position }
}

#[test]
fn the_first_to_commit_wins() {
    let mut logs = logs();
    assert_eq!(append(&mut logs, 1, footprint(0, &[1, 2])), Ok(1));
    assert_eq!(append(&mut logs, 2, footprint(0, &[3])), Ok(2));
    assert_eq!(append(&mut logs, 3, footprint(0, &[2, 4])), Err(conflict(1)));
    // Who has seen it may continue from there.
    assert_eq!(append(&mut logs, 3, footprint(1, &[2, 4])), Ok(3));
}

#[test]
fn an_entry_that_is_told_again_is_the_same_entry() {
    let mut logs = logs();
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    let before = logs.clone();
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    assert_eq!(logs, before);
}

#[test]
fn truncate_conflicts_with_any_write_of_the_table() {
    let mut logs = logs();
    let empties = |base| TableFootprint {
        all_written: Some(RowLogPosition(base)),
        ..TableFootprint::new(TABLE, TokenId(0))
    };
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    assert_eq!(append(&mut logs, 2, empties(0)), Err(conflict(1)));
    assert_eq!(append(&mut logs, 2, empties(1)), Ok(2));
    assert_eq!(append(&mut logs, 3, footprint(1, &[9])), Err(conflict(2)));
    assert_eq!(append(&mut logs, 3, footprint(2, &[9])), Ok(3));
}

#[test]
fn who_depends_on_a_whole_table_is_refused_when_any_row_has_changed() {
    let mut logs = logs();
    let reads =
        |base| TableFootprint { all_read: Some(RowLogPosition(base)), ..footprint(base, &[100]) };
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    assert_eq!(append(&mut logs, 2, reads(0)), Err(conflict(1)));
    assert_eq!(append(&mut logs, 2, reads(1)), Ok(2));
}

#[test]
fn many_may_refer_to_a_row_and_who_takes_it_away_did_not_see_them() {
    const REFERRED: u64 = 1000;
    const GONE: u64 = 1001;
    let refers = |base, row| TableFootprint {
        declared: vec![REFERRED],
        excluded: vec![(RowLogPosition(base), vec![GONE])],
        ..footprint(base, &[row])
    };
    let takes_away = |base| TableFootprint {
        table: TableId(6),
        declared: vec![GONE],
        excluded: vec![(RowLogPosition(base), vec![REFERRED])],
        ..footprint(base, &[50])
    };
    let mut logs = logs();
    assert_eq!(append(&mut logs, 1, refers(0, 1)), Ok(1));
    assert_eq!(append(&mut logs, 2, refers(0, 2)), Ok(2));
    let refused = append(&mut logs, 3, takes_away(1));
    assert!(matches!(refused, Err(RowLogRefusal::Conflict { .. })), "{refused:?}");
    assert_eq!(append(&mut logs, 3, takes_away(2)), Ok(3));
    assert_eq!(append(&mut logs, 4, refers(2, 3)), Err(conflict(3)));
    assert_eq!(append(&mut logs, 4, refers(3, 3)), Ok(4));
}

#[test]
fn who_has_heard_no_answer_is_told_the_same_again_after_many_other_keys() {
    let mut logs = logs();
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    for xid in 2..=4 {
        let keys: Vec<u64> = (xid * 100_000..xid * 100_000 + 30_000).collect();
        append(&mut logs, xid, footprint(xid - 1, &keys)).unwrap();
    }
    assert_eq!(append(&mut logs, 1, footprint(0, &[1])), Ok(1));
    let late = append(&mut logs, 5, footprint(0, &[1]));
    assert_eq!(late, Err(RowLogRefusal::TooOld { log: "events".into() }));
}

#[test]
fn the_outcome_of_a_failover_settles_the_intents_of_its_node() {
    let (mut logs, mut metadata, node) = (logs(), metadata(3), NodeId(1));
    let intent = |xid| entry(xid, RowEntryKind::Intent, footprint(0, &[xid]));
    assert_eq!([1, 2].map(|xid| append_as(&mut logs, intent(xid))), [Ok(1), Ok(2)]);
    let (incarnation, committed) = (Incarnation(1), [(Incarnation(1), 1)].into());
    let outcome = FailoverOutcome { target: NodeId(2), incarnation, committed };
    metadata.failover_outcomes.insert(node, outcome);
    logs.follow(&metadata);

    let settled = |at| logs.get(LOG).unwrap().entry(RowLogPosition(at)).unwrap().settled;
    assert_eq!([1, 2].map(settled), [Settled::Committed, Settled::Aborted]);
    let late = logs.apply(RowLogCommand::Append(intent(3)), &metadata);
    assert_eq!(late, Err(RowLogRefusal::FailedOver { node }));
    // A note from an earlier failover does not count.
    for (noted, left) in [(1, Some((node, RowLogPosition(2)))), (2, None)] {
        let note = RowLogCommand::NoteRebuilt { node, log: LOG, overruled: RowLogPosition(noted) };
        assert_eq!(logs.apply(note, &metadata), Ok(None));
        assert_eq!(logs.get(LOG).unwrap().overruled().next(), left);
    }
}

#[test]
fn an_intent_stands_in_the_way_until_its_node_has_said_how_it_ended() {
    let mut logs = logs();
    let metadata = metadata(3);
    let intent = entry(1, RowEntryKind::Intent, footprint(0, &[1]));
    assert_eq!(append_as(&mut logs, intent), Ok(1));
    assert_eq!(logs.get(LOG).unwrap().entry(RowLogPosition(1)).unwrap().settled, Settled::Pending);
    assert_eq!(append(&mut logs, 2, footprint(0, &[1])), Err(conflict(1)));
    let settle = |by, is_committed| RowLogCommand::Settle {
        transaction: transaction(1, 1),
        by: NodeId(by),
        is_committed,
    };
    let foreign = logs.apply(settle(2, true), &metadata);
    assert_eq!(foreign, Err(RowLogRefusal::NotYours { node: NodeId(2) }));
    assert_eq!(logs.pending().count(), 1);
    assert_eq!(logs.apply(settle(1, false), &metadata), Ok(None));
    assert_eq!(logs.apply(settle(1, false), &metadata), Ok(None));
    let turned = logs.apply(settle(1, true), &metadata);
    assert_eq!(turned, Err(RowLogRefusal::SettledOtherwise));
    let aborted = logs.get(LOG).unwrap().entry(RowLogPosition(1)).unwrap();
    assert_eq!((aborted.settled, aborted.part.changes.0.len()), (Settled::Aborted, 0));
}

#[test]
fn entries_stay_until_every_member_has_them_and_no_pending_one_goes() {
    let mut logs = logs();
    let metadata = metadata(3);
    let some = |xid, kind| {
        let mut entry = entry(xid, kind, footprint(0, &[xid]));
        Arc::make_mut(&mut entry.parts[0]).changes = Bytes(vec![0; 2 * 1024 * 1024]);
        entry
    };
    for xid in 1..=3 {
        append_as(&mut logs, some(xid, RowEntryKind::Complete)).unwrap();
    }
    append_as(&mut logs, some(4, RowEntryKind::Intent)).unwrap();
    let mut note = |node, position| {
        let positions = vec![(LOG, RowLogPosition(position))];
        logs.apply(RowLogCommand::NoteApplied { node: NodeId(node), positions }, &metadata)
            .unwrap();
        logs.get(LOG).unwrap().truncated().0
    };
    assert_eq!(note(1, 4), 0);
    assert_eq!(note(2, 2), 0);
    assert_eq!(note(3, 9), 2);
    assert_eq!(note(2, 4), 3);
}

#[test]
fn nothing_is_accepted_while_the_table_changes_and_then_only_of_its_new_shape() {
    let mut decided = Decided { metadata: Arc::new(metadata(3)), row_logs: logs() };
    let holder = TokenHolder { node: NodeId(1), incarnation: Incarnation(1), request: 1 };
    decided.apply(MetadataCommand::Ddl(DdlCommand::TakeToken { holder }));
    let token = TokenId(1);
    let fence =
        |token| MetadataCommand::RowLog(RowLogCommand::Fence { log: LOG, table: TABLE, token });
    assert!(matches!(decided.apply(fence(TokenId(9))), Outcome::Refused(_)));
    let fenced = Outcome::RowLog(RowLogAnswer::Fenced { tail: RowLogPosition(0) });
    assert_eq!(decided.apply(fence(token)), fenced);
    let refused = Err(RowLogRefusal::SchemaChanged { table: TABLE });
    assert_eq!(append(&mut decided.row_logs, 1, footprint(0, &[1])), refused);
    // But for those of the transaction itself.
    let own = TableFootprint { shape: token, ..footprint(0, &[2]) };
    let complete = entry(8, RowEntryKind::Complete, own.clone());
    assert_eq!(append_as(&mut decided.row_logs, complete), refused);
    let intent = entry(8, RowEntryKind::Intent, own);
    assert_eq!(append_as(&mut decided.row_logs, intent), Ok(1));
    let change = DdlEntry::new(token, EntryKind::Complete, 0, Vec::new());
    decided.apply(MetadataCommand::Ddl(DdlCommand::Append(change)));
    // All nodes have it, and the log of the schema forgets it.
    for node in 1..=3 {
        let (node, position) = (NodeId(node), DdlPosition(1));
        decided.apply(MetadataCommand::Ddl(DdlCommand::NoteApplied { node, position }));
    }
    assert_eq!(append(&mut decided.row_logs, 1, footprint(0, &[1])), refused);
    let new = TableFootprint { shape: token, ..footprint(0, &[1]) };
    assert_eq!(append(&mut decided.row_logs, 1, new), Ok(2));
}

#[test]
fn a_change_of_the_schema_that_came_to_nothing_lets_rows_through_again() {
    let mut decided = Decided { metadata: Arc::new(metadata(3)), row_logs: logs() };
    let holder = TokenHolder { node: NodeId(1), incarnation: Incarnation(1), request: 1 };
    decided.apply(MetadataCommand::Ddl(DdlCommand::TakeToken { holder }));
    let token = TokenId(1);
    let fence = RowLogCommand::Fence { log: LOG, table: TABLE, token };
    decided.apply(MetadataCommand::RowLog(fence));
    decided.apply(MetadataCommand::Ddl(DdlCommand::GiveUpToken { token, void: Vec::new() }));
    assert_eq!(append(&mut decided.row_logs, 1, footprint(0, &[1])), Ok(1));
}

#[test]
fn the_log_does_not_grow_with_the_time_that_a_node_is_away() {
    let mut logs = logs();
    for xid in 1..=10 {
        let mut entry = entry(xid, RowEntryKind::Complete, footprint(0, &[xid]));
        Arc::make_mut(&mut entry.parts[0]).changes = Bytes(vec![0; 3 * 1024 * 1024]);
        append_as(&mut logs, entry).unwrap();
    }
    let log = logs.get(LOG).unwrap();
    assert_eq!((log.truncated(), log.kept().0), (RowLogPosition(4), 6));
    let mut large = entry(11, RowEntryKind::Complete, footprint(0, &[11]));
    Arc::make_mut(&mut large.parts[0]).changes = Bytes(vec![0; MAX_ENTRY_BYTES + 1]);
    assert_eq!(append_as(&mut logs, large), Err(RowLogRefusal::TooLarge));
}

#[test]
fn a_large_entry_comes_in_pieces_and_is_refused_if_one_is_missing() {
    let mut logs = logs();
    let bring = |xid, number, byte| RowLogCommand::Bring {
        transaction: transaction(1, xid),
        log: LOG,
        number,
        changes: Bytes(vec![byte; 2]),
    };
    let of_pieces = |xid, pieces| {
        let mut entry = entry(xid, RowEntryKind::Complete, footprint(0, &[xid]));
        Arc::make_mut(&mut entry.parts[0]).pieces = pieces;
        entry
    };
    for (number, byte) in [(0, 1), (1, 2), (0, 9), (1, 9)] {
        assert_eq!(logs.apply(bring(1, number, byte), &metadata(3)), Ok(None));
    }
    assert_eq!(append_as(&mut logs, of_pieces(1, 2)), Ok(1));
    let changes = |logs: &RowLogs| {
        logs.get(LOG).unwrap().entry(RowLogPosition(1)).unwrap().part.changes.0.clone()
    };
    assert_eq!(changes(&logs), [1, 1, 2, 2, 7, 7, 7]);
    // Repeated.
    assert_eq!(append_as(&mut logs, of_pieces(1, 2)), Ok(1));
    let lost = Err(RowLogRefusal::PiecesLost);
    assert_eq!(logs.apply(bring(2, 1, 0), &metadata(3)).map(drop), lost.clone().map(drop));
    assert_eq!(append_as(&mut logs, of_pieces(3, 1)), lost);
}

#[test]
fn row_logs_read_back_from_a_snapshot() {
    let mut logs = logs();
    append(&mut logs, 1, footprint(0, &[u64::MAX, 2])).unwrap();
    let intent = entry(2, RowEntryKind::Intent, footprint(0, &[4]));
    append_as(&mut logs, intent).unwrap();
    let json = serde_json::to_string(&logs).unwrap();
    assert_eq!(serde_json::from_str::<RowLogs>(&json).unwrap(), logs);
}

proptest! {
    #[test]
    fn only_a_transaction_that_missed_a_write_of_its_rows_is_refused(
        proposals in prop::collection::vec((0u64..12, prop::collection::btree_set(0u64..6, 1..3)), 1..60)
    ) {
        let mut logs = logs();
        let mut last = BTreeMap::new();
        let mut tail = 0;
        for (xid, (behind, keys)) in proposals.into_iter().enumerate() {
            let base = tail - behind.min(tail);
            let keys: Vec<_> = keys.into_iter().collect();
            let missed = keys.iter().any(|key| last.get(key).copied().unwrap_or(0) > base);
            let before = logs.clone();
            match append(&mut logs, xid as u64, footprint(base, &keys)) {
                Ok(position) => {
                    prop_assert!(!missed);
                    prop_assert_eq!(position, tail + 1);
                    tail = position;
                    for key in keys {
                        last.insert(key, position);
                    }
                }
                Err(_) => {
                    prop_assert!(missed);
                    prop_assert_eq!(&logs, &before);
                }
            }
        }
    }
}
