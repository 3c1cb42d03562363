//! How results reach the person or script that asked: a table or one JSON
//! document on standard output. Progress and errors go to standard error.

use std::io::{self, Write};

use anyhow::Context;
use comfy_table::{Table, presets};
use serde::Serialize;

/// The form of a command's result.
#[derive(Clone, Copy)]
pub struct Output {
    /// Whether to print one JSON document instead of human-readable text.
    pub is_json: bool,
}

impl Output {
    /// Prints `value` as JSON, or what `text` makes of it.
    pub fn print<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        let shown = match self.is_json {
            true => serde_json::to_string_pretty(value).context("could not write JSON")?,
            false => text(value).trim_end().to_owned(),
        };
        let mut out = io::stdout().lock();
        match writeln!(out, "{shown}").and_then(|()| out.flush()) {
            // The reader has closed the pipe, which is not an error.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.context("could not write the result"),
        }
    }

    /// Prints one line of progress, unless the output is JSON.
    pub fn progress(self, line: &str) {
        if !self.is_json {
            eprintln!("{line}");
        }
    }
}

/// A table with `header` and no lines beside the one under the header.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().copied());
    table
}

/// `value` or `-`, the sign for a value that is not known or does not apply.
pub fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
