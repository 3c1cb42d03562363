//! SQL text whose parts are marked, so that a statement can be shrunk without knowing its grammar.
//!
//! A part is written `⟦` letter number `·` text `⟧`. The letter says what can stand in its place. Copies of a part,
//! such as an expression in GROUP BY and in the select list, have the same number and are changed together.

use super::scope::Kind;

/// What a marked part is.
#[derive(Clone, Copy)]
pub enum Part {
    /// A clause that can be left out.
    Optional,
    /// An expression. A constant or an expression within it can take its place.
    Expression(Kind),
    /// An item of FROM, which an item within it can replace.
    Source,
    /// A query, which a query within it can replace.
    Query,
}

impl Part {
    fn letter(self) -> char {
        match self {
            Part::Optional => 'o',
            Part::Expression(kind) => kind.letter(),
            Part::Source => 's',
            Part::Query => 'q',
        }
    }

    /// Marks `text` as such a part.
    pub fn mark(self, number: usize, text: &str) -> String {
        format!("⟦{}{number}·{text}⟧", self.letter())
    }
}

/// The text without its marks.
pub fn unmarked(text: &str) -> String {
    let pieces = text.split('⟦').map(|piece| piece.split_once('·').map_or(piece, |(_, rest)| rest));
    pieces.collect::<String>().replace('⟧', "")
}

/// The texts that differ from `text` in one part, which is simpler. The shortest comes first.
pub fn shrunk(text: &str) -> Vec<String> {
    let mut smaller = Vec::new();
    for (letter, part) in parts(text) {
        if letter == Part::Optional.letter() {
            smaller.push(text.replace(part, ""));
            continue;
        }
        let inner = parts(part).into_iter().filter(|it| it.0 == letter && it.1 != part);
        let replacements = inner.map(|it| it.1).chain(Kind::of(letter).map(Kind::simplest));
        smaller.extend(replacements.map(|replacement| text.replace(part, replacement)));
    }
    smaller.sort_by_key(String::len);
    smaller.dedup();
    smaller
}

/// All parts with their letters, marks included.
fn parts(text: &str) -> Vec<(char, &str)> {
    let (mut open, mut parts) = (Vec::new(), Vec::new());
    for (at, character) in text.char_indices() {
        if character == '⟦' {
            open.push(at);
        } else if let Some(start) = open.pop_if(|_| character == '⟧') {
            let part = &text[start..at + character.len_utf8()];
            parts.extend(part.chars().nth(1).map(|letter| (letter, part)));
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_a_part_shrink_together() {
        let integer = Part::Expression(Kind::Integer);
        let key = integer.mark(2, &format!("abs({})", integer.mark(1, "a")));
        let text = format!("SELECT {key}{}", Part::Optional.mark(3, &format!(" GROUP BY {key}")));
        let mut smaller: Vec<_> = shrunk(&text).iter().map(|it| unmarked(it)).collect();
        smaller.sort();
        smaller.dedup();
        let expected = [
            "SELECT 1::int GROUP BY 1::int",
            "SELECT a GROUP BY a",
            "SELECT abs(1::int) GROUP BY abs(1::int)",
            "SELECT abs(a)",
        ];
        assert_eq!(smaller, expected);
    }
}
