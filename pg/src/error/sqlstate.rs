//! SQLSTATE codes.

use std::fmt;

/// A SQLSTATE, five upper-case letters or digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SqlState([u8; 5]);

impl SqlState {
    /// 08001
    pub const UNABLE_TO_ESTABLISH_CONNECTION: SqlState = SqlState(*b"08001");
    /// 08006
    pub const CONNECTION_FAILURE: SqlState = SqlState(*b"08006");
    /// 08007
    pub const TRANSACTION_RESOLUTION_UNKNOWN: SqlState = SqlState(*b"08007");
    /// 23502
    pub const NOT_NULL_VIOLATION: SqlState = SqlState(*b"23502");
    /// 23514
    pub const CHECK_VIOLATION: SqlState = SqlState(*b"23514");
    /// 25P01
    pub const NO_ACTIVE_TRANSACTION: SqlState = SqlState(*b"25P01");
    /// 25P02
    pub const IN_FAILED_TRANSACTION: SqlState = SqlState(*b"25P02");
    /// 28000
    pub const INVALID_AUTHORIZATION: SqlState = SqlState(*b"28000");
    /// 28P01
    pub const INVALID_PASSWORD: SqlState = SqlState(*b"28P01");
    /// 40001
    pub const SERIALIZATION_FAILURE: SqlState = SqlState(*b"40001");
    /// 57014: a statement was canceled.
    pub const QUERY_CANCELED: SqlState = SqlState(*b"57014");
    /// 42P01
    pub const UNDEFINED_TABLE: SqlState = SqlState(*b"42P01");
    /// 53300
    pub const TOO_MANY_CONNECTIONS: SqlState = SqlState(*b"53300");
    /// 55000
    pub const WRONG_STATE: SqlState = SqlState(*b"55000");
    /// XX000
    pub const INTERNAL: SqlState = SqlState(*b"XX000");

    /// The code written as `text`; `None` unless it has five ASCII characters
    /// that a SQLSTATE may hold.
    pub fn parse(text: &str) -> Option<SqlState> {
        let bytes: [u8; 5] = text.as_bytes().try_into().ok()?;
        let legal = bytes.iter().all(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
        legal.then_some(SqlState(bytes))
    }

    /// PostgreSQL's packed form (`MAKE_SQLSTATE`).
    pub fn packed(self) -> i32 {
        self.0
            .iter()
            .enumerate()
            .fold(0, |sum, (i, b)| sum | (((i32::from(*b) - 0x30) & 0x3f) << (6 * i)))
    }

    /// From PostgreSQL's packed form.
    pub fn from_packed(packed: i32) -> SqlState {
        let mut bytes = [0u8; 5];
        for (i, b) in bytes.iter_mut().enumerate() {
            *b = (((packed >> (6 * i)) & 0x3f) + 0x30) as u8;
        }
        SqlState(bytes)
    }

    /// The text form.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or("XX000")
    }

    /// The first two characters: the class.
    pub fn class(&self) -> &str {
        &self.as_str()[..2]
    }
}

impl fmt::Debug for SqlState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
