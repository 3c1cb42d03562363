//! Hints for errors that PostgreSQL raises because it does not know a keyword or name of another system.

use std::ffi::CStr;

use super::servers;
use crate::sql_text::{Piece, pieces};

/// Extensions that shardman replaces.
const EXTENSIONS: [&str; 4] = ["pg_shardman", "polarx", "pg_zlog", "pg_paxos"];

/// Functions and views of other systems, each with a hint at its replacement. Unrelated objects may have some of these
/// names, too: those that begin with a dot count in schema `shardman` alone, those that end with a parenthesis as
/// functions alone.
const REPLACEMENTS: [(&str, &CStr); 34] = [
    ("mv_partition", c"Use shardman.move_part(part_name, dest)."),
    ("mv_replica", REPLICAS),
    ("rebalance_replicas", REPLICAS),
    ("ensure_redundancy", REPLICAS),
    ("set_redundancy", c"Use shardman.set_replevel(relation, replevel)."),
    ("synchronize_replicas", REPLICAS),
    ("get_redundancy_of_partition", c"Look at shardman.replicas."),
    ("get_min_redundancy", c"Look at shardman.replicas."),
    ("get_node_replicas_count", c"Look at shardman.replicas."),
    ("get_node_partitions_count", c"Look at shardman.parts."),
    (".replication_state", c"Look at shardman.replicas."),
    (".replication_lag", c"Look at shardman.replicas."),
    (
        "create_shared_table",
        c"Use shardman.replicate_table(rel): every node can write the table then.",
    ),
    ("get_my_id", c"Use shardman.my_id()."),
    ("get_node_by_sysid", c"Look at shardman.nodes."),
    (".create_index", c"Use CREATE INDEX: it reaches every node."),
    (".drop_index", c"Use DROP INDEX: it reaches every node."),
    (".monitor", c"Leave it out: nodes end deadlocks and replace lost nodes by themselves."),
    ("bcst_all_sql", c"Use shardman.broadcast_all_sql(statement)."),
    ("bcst_sql", c"Use shardman.broadcast_sql(statement)."),
    ("ex_sql", c"Use shardman.node_query(node, statement)."),
    ("hash_shard_table", c"Use shardman.distribute_table(rel, distributed_by, num_parts)."),
    (
        "polardbx_update_shard_meta",
        c"Use shardman.move_part(part_name, dest): it moves the rows, too.",
    ),
    ("shard_map_cache_invalidate", c"Leave it out: all nodes know where partitions are."),
    ("self_node_inx", c"Use shardman.my_id()."),
    ("pgxc_node_str", c"Look at shardman.nodes."),
    ("pgxc_pool_reload", c"Leave it out: nodes reach each other by shardman.nodes."),
    ("clean_db_connections", c"Leave it out: sessions between nodes end by themselves."),
    ("paxos(", LOG),
    ("paxos_append", LOG),
    ("paxos_apply_log", c"Use shardman.apply_log(log, position)."),
    ("paxos_apply_and_append", LOG),
    ("paxos_max_group_round", c"Look at shardman.logs."),
    ("pgp_metadata", c"Look at shardman.logs."),
];

const REPLICAS: &CStr =
    c"Leave it out: with shardman.set_replevel() nodes keep replicas by themselves.";
const LOG: &CStr =
    c"Nodes agree on rows alone: write a table of the log, see shardman.replicate_table().";

/// The hint for a syntax error in a client's message.
pub fn after_syntax_error(message: &str) -> Option<&'static CStr> {
    if servers::is_one(message) {
        return Some(
            c"Give it as a text: SELECT * FROM shardman.execute('...'), or type it into \"shardmanctl sql\".",
        );
    }
    let words: Vec<_> = pieces(message).map(|(_, piece)| piece).take(20).collect();
    let is_one = |word: &str| words.iter().any(|piece| piece.is(word));
    let second = |word: &str| words.get(1).is_some_and(|piece| piece.is(word));
    if !words.first().is_some_and(|piece| piece.is("create")) || !is_one("global") {
        None
    } else if second("sequence") {
        Some(c"Create the sequence without options of its own, then run ALTER SEQUENCE ... SET (global).")
    } else if second("user") || second("role") {
        Some(c"Write IN ROLE global.")
    } else {
        None
    }
}

/// The hint for a function or a relation that does not exist.
pub fn after_missing_name(message: &str) -> Option<&'static CStr> {
    let mut before = None;
    let mut is_of_schema = false;
    let mut pieces = pieces(message).map(|(_, piece)| piece).peekable();
    while let Some(piece) = pieces.next() {
        if let Piece::Word(word) = piece {
            let is_function = pieces.peek() == Some(&Piece::Sign('('));
            let is = |(name, _): &&(&str, &CStr)| {
                let (of_schema, of_function) = (name.strip_prefix('.'), name.strip_suffix('('));
                word.eq_ignore_ascii_case(of_schema.or(of_function).unwrap_or(name))
                    && (is_of_schema || of_schema.is_none())
                    && (is_function || of_function.is_none())
            };
            if let Some((_, hint)) = REPLACEMENTS.iter().find(is) {
                return Some(hint);
            }
        }
        let follows = |piece: Piece<'_>| piece.is("shardman");
        is_of_schema = piece == Piece::Sign('.') && before.is_some_and(follows);
        before = Some(piece);
    }
    None
}

/// The hint for an extension that is not installed.
pub fn after_missing_extension(message: &str) -> Option<&'static CStr> {
    let mut pieces = pieces(message).map(|(_, piece)| piece);
    let begins = |piece: Option<Piece<'_>>, word| piece.is_some_and(|piece| piece.is(word));
    if !begins(pieces.next(), "create") || !begins(pieces.next(), "extension") {
        return None;
    }
    let is_name = |piece: Piece<'_>| match piece {
        Piece::Word(word) => EXTENSIONS.iter().any(|name| word.eq_ignore_ascii_case(name)),
        Piece::Name(name) => EXTENSIONS.contains(&name.trim_matches('"')),
        _ => false,
    };
    // IF NOT EXISTS may stand before it.
    pieces.take(4).any(is_name).then_some(
        c"Its functions are in extension shardman: CREATE EXTENSION shardman. The page docs/coming-from.md says which and what differs.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_of_a_cluster_of_servers_lead_to_execute() {
        let hint = after_syntax_error(" join cluster ON x").map(CStr::to_string_lossy);
        assert!(hint.is_some_and(|hint| hint.contains("shardman.execute")));
        assert_eq!(after_syntax_error("JOIN t ON x"), None);
        assert_eq!(after_syntax_error("SELECT 'JOIN CLUSTER ON x"), None);
        assert_eq!(after_syntax_error(""), None);
    }

    #[test]
    fn options_that_cannot_be_parsed_lead_to_those_that_can() {
        let hint = |sql| after_syntax_error(sql).map(CStr::to_string_lossy).unwrap_or_default();
        assert!(hint("CREATE SEQUENCE s WITH (global, block_size = 9)").contains("ALTER SEQUENCE"));
        assert!(hint("CREATE USER u PASSWORD 'x' GLOBAL").contains("IN ROLE global"));
        assert_eq!(hint("CREATE SEQUENCE s WITH (x)"), "");
        assert_eq!(hint("CREATE TABLE global ("), "");
    }

    #[test]
    fn functions_of_other_systems_lead_to_ours() {
        let hint = |sql| after_missing_name(sql).map(CStr::to_string_lossy).unwrap_or_default();
        assert!(hint("SELECT shardman.mv_partition('horns_1', 2)").contains("move_part("));
        assert!(hint("select Shardman.create_index('create index', 'i')").contains("CREATE INDEX"));
        assert_eq!(hint("SELECT create_index('i')"), "");
        assert_eq!(hint("SELECT own.monitor(), shardman.my_id()"), "");
        assert_eq!(hint("SELECT 'mv_partition'"), "");
        assert!(hint("TABLE shardman.replication_lag").contains("shardman.replicas"));
        assert_eq!(hint("SELECT lag_of(x) AS replication_lag FROM pg_stat_replication"), "");
        assert!(hint("SELECT paxos ('g')").contains("agree on rows"));
        assert_eq!(hint("SELECT length_of(paxos) FROM islands"), "");
    }

    #[test]
    fn extensions_that_are_here_are_named() {
        for name in ["pg_shardman CASCADE", "IF NOT EXISTS \"pg_zlog\"", "PolarX"] {
            assert!(after_missing_extension(&format!("CREATE EXTENSION {name};")).is_some());
        }
        assert_eq!(after_missing_extension("CREATE EXTENSION postgis"), None);
        assert_eq!(after_missing_extension("DROP EXTENSION polarx"), None);
    }
}
