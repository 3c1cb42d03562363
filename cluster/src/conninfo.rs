//! Connection strings as libpq reads them, with whatever keywords its version knows.

/// The value that a list of keywords gives to one of them; the last one counts.
pub fn value(conninfo: &str, keyword: &str) -> Result<Option<String>, String> {
    let found = pairs(conninfo)?.into_iter().rfind(|(name, _)| name == keyword);
    Ok(found.map(|(_, value)| value))
}

/// The keywords of a list with their values.
fn pairs(conninfo: &str) -> Result<Vec<(String, String)>, String> {
    let mut pairs = Vec::new();
    let mut rest = conninfo.trim_start();
    while !rest.is_empty() {
        // The error does not quote the text, which may be a password.
        let (name, after) = rest.split_once('=').ok_or("\"=\" is missing after a keyword")?;
        let (value, after) = first_value(after.trim_start())?;
        pairs.push((name.trim_end().to_owned(), value));
        rest = after.trim_start();
    }
    Ok(pairs)
}

/// Takes some keywords out of a connection string, a list or a URI, for drivers that do not know
/// them. Returns the rest, and the values of those that were there.
pub fn take_out(
    connstr: &str,
    keywords: &[&str],
) -> Result<(String, Vec<(String, String)>), String> {
    let is_wanted = |name: &str| keywords.contains(&name);
    if connstr.starts_with("postgres://") || connstr.starts_with("postgresql://") {
        let Some((address, query)) = connstr.split_once('?') else {
            return Ok((connstr.to_owned(), Vec::new()));
        };
        let parameters = query.split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
        let (taken, left): (Vec<_>, Vec<_>) = parameters.partition(|(name, _)| is_wanted(name));
        let left: Vec<_> = left.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let rest = if left.is_empty() { String::new() } else { format!("?{}", left.join("&")) };
        let taken = taken.into_iter().map(|(name, value)| Ok((name.to_owned(), decoded(value)?)));
        return Ok((format!("{address}{rest}"), taken.collect::<Result<_, String>>()?));
    }
    let (taken, left): (Vec<_>, Vec<_>) =
        pairs(connstr)?.into_iter().partition(|(name, _)| is_wanted(name));
    let left: Vec<_> =
        left.iter().map(|(name, value)| format!("{name}={}", quoted(value))).collect();
    Ok((left.join(" "), taken))
}

/// A value as it is written in a list.
pub fn quoted(value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:/".contains(c);
    if !value.is_empty() && value.chars().all(is_plain) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// A value of a URI, with its percent signs resolved.
fn decoded(value: &str) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(value.len());
    let mut rest = value.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first == b'%' {
            let (digits, after) = rest.split_at_checked(2).ok_or("a \"%\" has no two digits")?;
            let digits = std::str::from_utf8(digits).ok().filter(|it| !it.starts_with('+'));
            let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
            bytes.push(byte.ok_or("a \"%\" has no two digits")?);
            rest = after;
        } else {
            bytes.push(*first);
        }
    }
    String::from_utf8(bytes).map_err(|_| "a value is not UTF-8".into())
}

/// Splits off the first value, which is quoted or ends at a space. A backslash escapes the next character.
fn first_value(text: &str) -> Result<(String, &str), String> {
    let is_quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut characters = text.char_indices().skip(usize::from(is_quoted));
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => value.extend(characters.next().map(|(_, escaped)| escaped)),
            '\'' if is_quoted => return Ok((value, &text[at + 1..])),
            space if space.is_whitespace() && !is_quoted => return Ok((value, &text[at..])),
            other => value.push(other),
        }
    }
    if is_quoted { Err("a quote is not closed".into()) } else { Ok((value, "")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_libpq_writes_and_reads_them() {
        let conninfo =
            r"user=postgres passfile='/home/it\'s me/.pgpass' application_name = 'a b' host=x";
        let get = |keyword| value(conninfo, keyword).expect("it is well-formed");
        assert_eq!(get("application_name").as_deref(), Some("a b"));
        assert_eq!(get("passfile").as_deref(), Some("/home/it's me/.pgpass"));
        assert_eq!(get("host").as_deref(), Some("x"));
        assert_eq!(get("name"), None);
        assert_eq!(value("", "host"), Ok(None));
        assert_eq!(value("host= port=1", "port"), Ok(None), "as libpq: the value is \"port=1\"");
    }

    #[test]
    fn keywords_are_taken_out_of_lists_and_uris() {
        let taken = |connstr| take_out(connstr, &["sslmode", "sslrootcert"]).expect("well-formed");
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let (rest, values) = taken(r"host=x sslmode = require password='it\'s' sslrootcert='a b'");
        assert_eq!(rest, r"host=x password='it\'s'");
        assert_eq!(values, [pair("sslmode", "require"), pair("sslrootcert", "a b")]);
        let (rest, values) = taken("postgresql://u@h/d?sslrootcert=%2Fa%20b&port=1&sslmode=allow");
        assert_eq!(rest, "postgresql://u@h/d?port=1");
        assert_eq!(values, [pair("sslrootcert", "/a b"), pair("sslmode", "allow")]);
        assert_eq!(taken("postgres://h?sslmode=disable").0, "postgres://h");
        assert!(take_out("postgres://h?sslmode=%2", &["sslmode"]).is_err());
    }

    #[test]
    fn what_cannot_be_read_is_told() {
        assert!(value("host", "host").is_err());
        assert!(value("host='x", "host").is_err());
    }
}
