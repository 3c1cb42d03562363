//! Passwords in texts that others may read.

const HIDDEN: &str = "***";

/// The text without the passwords of the connection strings in it; `None` if it has none.
pub fn without_passwords(text: &str) -> Option<String> {
    let (mut clean, mut rest) = (String::with_capacity(text.len()), text);
    let mut is_changed = false;
    while let Some((start, length)) = next_password(rest) {
        clean.push_str(&rest[..start]);
        clean.push_str(HIDDEN);
        rest = &rest[start + length..];
        is_changed = true;
    }
    clean.push_str(rest);
    is_changed.then_some(clean)
}

/// The offset and length of the next password.
fn next_password(text: &str) -> Option<(usize, usize)> {
    let by_keyword = text.match_indices("password").find_map(|(at, word)| {
        let after = &text[at + word.len()..];
        let value = after.trim_start().strip_prefix('=')?.trim_start();
        Some((text.len() - value.len(), length_of_value(value)))
    });
    let in_url = text.match_indices("://").find_map(|(at, sign)| {
        let login = &text[at + sign.len()..];
        let end = login.find(|c: char| c.is_whitespace() || matches!(c, '\'' | '"' | '/'));
        let login = &login[..end.unwrap_or(login.len())];
        let (user, password) = login.rsplit_once('@')?.0.split_once(':')?;
        Some((at + sign.len() + user.len() + 1, password.len()))
    });
    by_keyword.into_iter().chain(in_url).filter(|(_, length)| *length > 0).min()
}

/// A value with quotes, which stand twice in a literal of SQL or after a backslash, ends with the same
/// quotes; another one at a space or at the literal's end.
fn length_of_value(value: &str) -> usize {
    for quote in ["''", "\\'", "'"] {
        if let Some(inner) = value.strip_prefix(quote) {
            return inner.find(quote).map_or(value.len(), |end| end + 2 * quote.len());
        }
    }
    value.find(|c: char| c.is_whitespace() || matches!(c, '\'' | '"')).unwrap_or(value.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_and_nothing_else() {
        for (text, expected) in [
            (
                "SELECT shardman.add_node('host=a password=se$cret user=u')",
                "SELECT shardman.add_node('host=a password=*** user=u')",
            ),
            (
                "SELECT f('password=x'), f('password = y')",
                "SELECT f('password=***'), f('password = ***')",
            ),
            ("f('password=''a b'' host=c')", "f('password=*** host=c')"),
            ("f(E'password=\\'a b\\' host=c')", "f(E'password=*** host=c')"),
            ("f('postgresql://u:p@ss@h:5432/d?x=1')", "f('postgresql://u:***@h:5432/d?x=1')"),
            ("'postgres://u:p@h', 'password=q'", "'postgres://u:***@h', 'password=***'"),
        ] {
            assert_eq!(without_passwords(text).as_deref(), Some(expected), "{text}");
        }
        for text in
            ["", "SELECT password FROM users", "host=a user=b", "http://h:80/x@y", "password="]
        {
            assert_eq!(without_passwords(text), None, "{text}");
        }
    }
}
