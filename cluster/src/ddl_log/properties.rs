//! Whatever is proposed in whatever order: no token is honoured twice, and a
//! decision, once made, stays.

use crate::TokenId;
use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::ids::NodeId;
use crate::txn::Incarnation;

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn commands() -> impl Strategy<Value = Vec<DdlCommand>> {
    let node = || (1u32..=3).prop_map(NodeId);
    let token = || (1u64..=12).prop_map(TokenId);
    let kind = prop_oneof![Just(EntryKind::Complete), Just(EntryKind::Intent)];
    let command = prop_oneof![
        4 => (node(), 0u64..4, 0u64..3).prop_map(|(node, incarnation, request)| {
            DdlCommand::TakeToken { holder: TokenHolder { node, incarnation: Incarnation(incarnation), request } }
        }),
        4 => (node(), 0u64..4, 0u64..3).prop_map(|(node, incarnation, request)| {
            DdlCommand::StandInLine { holder: TokenHolder { node, incarnation: Incarnation(incarnation), request } }
        }),
        1 => (node(), 0u64..4, 0u64..3).prop_map(|(node, incarnation, request)| {
            DdlCommand::LeaveLine { holder: TokenHolder { node, incarnation: Incarnation(incarnation), request } }
        }),
        1 => token().prop_map(|token| DdlCommand::RenewToken { token }),
        1 => token().prop_map(|token| DdlCommand::GiveUpToken { token, void: Vec::new() }),
        1 => (token(), 0u64..2)
            .prop_map(|(token, renewals)| DdlCommand::ExpireToken { token, renewals }),
        1 => (node(), 0u64..4)
            .prop_map(|(node, incarnation)| DdlCommand::BeginIncarnation { node, incarnation: Incarnation(incarnation) }),
        6 => (token(), kind)
            .prop_map(|(token, kind)| DdlCommand::Append(DdlEntry::new(token, kind, 0, vec![]))),
        2 => (token(), node(), any::<bool>())
            .prop_map(|(token, by, is_committed)| DdlCommand::Settle { token, by, is_committed }),
        2 => (node(), 0u64..12).prop_map(|(node, position)| {
            DdlCommand::NoteApplied { node, position: DdlPosition(position) }
        }),
    ];
    prop::collection::vec(command, 0..120)
}

proptest! {
    #[test]
    fn no_token_is_honoured_twice_and_decisions_stay(commands in commands()) {
        let mut log = DdlLog::default();
        let (mut granted, mut honoured) = (BTreeSet::new(), BTreeMap::new());
        let mut fates = BTreeMap::new();
        for command in commands {
            let (before, asked) = (log.clone(), command.clone());
            let answer = log.apply(command, &MEMBERS);
            match (asked, answer) {
                (_, Err(_)) => prop_assert_eq!(&log, &before),
                (
                    DdlCommand::TakeToken { .. } | DdlCommand::StandInLine { .. },
                    Ok(Some(DdlAnswer::Granted { token, after })),
                ) => {
                    prop_assert!(before.pending().is_none());
                    prop_assert_eq!(after, log.tail());
                    prop_assert_eq!(log.token().map(|held| held.id), Some(token));
                }
                (DdlCommand::Append(entry), Ok(Some(DdlAnswer::Accepted { position }))) => {
                    if before.tail() == log.tail() {
                        // Repeated.
                        prop_assert_eq!(honoured.get(&entry.token), Some(&position));
                    } else {
                        let held = before.token().map(|held| held.id);
                        prop_assert_eq!(held, Some(entry.token));
                        prop_assert!(honoured.insert(entry.token, position).is_none());
                        prop_assert_eq!(position.0, before.tail().position.0 + 1);
                    }
                }
                _ => prop_assert_eq!(before.tail(), log.tail()),
            }
            if let Some(Token { id, .. }) = log.token()
                && before.token().is_none_or(|held| held.id != id)
            {
                prop_assert!(log.pending().is_none());
                prop_assert!(granted.iter().all(|given| *given < id));
                granted.insert(id);
            }
            // Nobody waits for what is free.
            prop_assert!(
                log.line().count() == 0 || log.token().is_some() || log.pending().is_some()
            );
            for token in &granted {
                let fate = log.fate(*token);
                let is_kept = honoured.get(token)
                    .is_none_or(|position| MEMBERS.iter().any(|node| log.applied(*node) < *position));
                match fates.get(token) {
                    // Members that have all applied it ask no more.
                    Some(known) if is_kept => prop_assert_eq!(known, &fate),
                    _ if fate != Fate::Open && is_kept => {
                        fates.insert(*token, fate);
                    }
                    _ => {}
                }
            }
        }
    }
}
