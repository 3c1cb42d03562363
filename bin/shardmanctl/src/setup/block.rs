//! Our part of files that belong to the administrator: lines between two marks. No I/O here.

const BEGIN: &str = "# BEGIN shardmanctl: written anew by shardmanctl init and join\n";
const END: &str = "# END shardmanctl\n";
/// The prefix by which a mark is recognised; the rest of its line may change between versions.
const BEGINS: &str = "# BEGIN shardmanctl";

/// Splits a file's text into the parts before, in and after our block.
fn split(text: &str) -> (&str, &str, &str) {
    let Some(begin) = text.find(BEGINS) else { return (text, "", "") };
    let first = text[begin..].find('\n').map_or(text.len(), |at| begin + at + 1);
    // Without an end mark the block is empty: what follows may be somebody else's.
    let Some(length) = text[first..].find(END.trim_end()) else {
        return (&text[..begin], "", &text[first..]);
    };
    let end = first + length;
    let behind = text[end..].find('\n').map_or(text.len(), |at| end + at + 1);
    (&text[..begin], &text[first..end], &text[behind..])
}

/// The lines in our block.
pub fn content(text: &str) -> &str {
    split(text).1
}

/// Puts our block at the end of `text`, where it overrides earlier settings.
pub fn at_end(text: &str, lines: &str) -> String {
    let (before, _, behind) = split(text);
    let mut rest = format!("{before}{behind}");
    if !rest.is_empty() && !rest.ends_with('\n') {
        rest.push('\n');
    }
    format!("{rest}{BEGIN}{lines}{END}")
}

/// Puts our block at the beginning of `text`, where its rules take precedence over others.
pub fn at_begin(text: &str, lines: &str) -> String {
    let (before, _, behind) = split(text);
    format!("{BEGIN}{lines}{END}{before}{behind}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_written_once_and_then_again() {
        let file = "# comment\nport = 1";
        let once = at_end(file, "a = 1\n");
        assert!(once.starts_with("# comment\nport = 1\n# BEGIN shardmanctl"), "{once}");
        assert_eq!(content(&once), "a = 1\n");
        assert_eq!(at_end(&once, "a = 1\n"), once);
        let later = format!("{once}a = 3\n");
        let again = at_end(&later, "a = 2\n");
        assert!(again.ends_with("a = 2\n# END shardmanctl\n"), "behind what came later: {again}");
        assert_eq!(again.matches("shardmanctl init").count(), 1);
        assert!(again.contains("port = 1\na = 3\n"));
    }

    #[test]
    fn rules_come_before_those_that_trust() {
        let file = "# TYPE DATABASE\n\nlocal all all trust\nhost all all all trust\n";
        let once = at_begin(file, "hostssl x\n");
        assert!(once.find("hostssl x").unwrap() < once.find("trust").unwrap(), "{once}");
        assert_eq!(at_begin(&once, "hostssl x\n"), once);
        assert_eq!(content(&at_begin("", "y\n")), "y\n");
    }

    #[test]
    fn a_mark_without_its_end_takes_nothing_along() {
        let broken = "# BEGIN shardmanctl\nport = 1\n";
        assert_eq!(content(broken), "");
        assert!(at_end(broken, "").starts_with("port = 1\n"));
    }
}
