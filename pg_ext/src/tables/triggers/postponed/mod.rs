//! Foreign keys and deferrable indexes of other nodes are enforced when the client's statement ends.
//!
//! A statement that has several writing parts, or changes rows one by one, sends a node several requests. PostgreSQL
//! would enforce the constraints after each of them: a check would see half of the statement, and an action would delete
//! rows that it is yet to change or return. Therefore the `coordinator` gives such requests the number of their
//! statement, and the `participant` keeps the events of the constraints' triggers until it is asked to fire them.

pub mod coordinator;
pub mod participant;

/// Followed by a statement's number, this asks a node to fire the triggers that it has postponed for it.
const FIRE: &str = "/* shardman: fire postponed triggers */ SELECT ";
/// Like [`FIRE`], but leaves the checks of keys to replicated tables, whose changes the node has yet to get.
const FIRE_SOME: &str = "/* shardman: fire some postponed triggers */ SELECT ";
