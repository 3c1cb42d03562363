//! Refuses options that are unknown, are set on the wrong kind of object, or have invalid values.

use cluster::identifier;
use pg::Report;
use pg::session::is_superuser;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::table::{ABSENT, Carrier, Kind, OPTIONS, OptionSpec};

/// The body of the wrapper's validator function. `options` are `name=value` as
/// PostgreSQL passes them; `catalog` is the catalogue they go into.
pub fn validate_options(options: &[String], catalog: pg_sys::Oid) -> Result<(), Report> {
    for option in options {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let carrier = Carrier::of_catalog(catalog);
        let spec = spec(name, carrier)?;
        check(spec, value)?;
        // The server reads these files regardless of the user's privileges.
        if carrier == Some(Carrier::UserMapping)
            && ["sslcert", "sslkey"].contains(&name)
            && !is_superuser()
        {
            return Err(superusers_only(format!("option \"{name}\" is superuser-only")).hint(
                "User mappings with the sslcert or sslkey options set may only be created or changed by a superuser.",
            ));
        }
    }
    Ok(())
}

/// Looks up an option for a kind of object. The error for an unknown one suggests valid options.
pub fn spec(name: &str, carrier: Option<Carrier>) -> Result<&'static OptionSpec, Report> {
    let valid: Vec<&OptionSpec> =
        OPTIONS.iter().filter(|o| carrier.is_some_and(|c| o.carriers.contains(&c))).collect();
    if let Some(spec) = valid.iter().find(|o| o.name == name) {
        return Ok(spec);
    }
    let refusal = Report::new(
        PgSqlErrorCode::ERRCODE_FDW_INVALID_OPTION_NAME,
        format!("invalid option \"{name}\""),
    );
    if let Some((_, reason)) = ABSENT.iter().find(|(names, _)| names.contains(&name)) {
        return Err(refusal.detail(*reason));
    }
    let elsewhere: Vec<&str> = OPTIONS
        .iter()
        .filter(|o| o.name == name)
        .flat_map(|o| o.carriers)
        .map(|c| c.command())
        .collect();
    if !elsewhere.is_empty() {
        return Err(refusal.hint(format!("It belongs to {}.", elsewhere.join(" or "))));
    }
    let near: Vec<&str> =
        valid.iter().map(|o| o.name).filter(|n| distance(name, n) <= 1 + name.len() / 4).collect();
    Err(if !near.is_empty() {
        refusal.hint(format!("Perhaps you meant {}.", quoted(&near, " or ")))
    } else if valid.is_empty() {
        refusal.hint("There are no valid options in this context.")
    } else {
        let names: Vec<&str> = valid.iter().map(|o| o.name).collect();
        refusal.hint(format!("Valid options in this context are: {}.", names.join(", ")))
    })
}

fn quoted(names: &[&str], between: &str) -> String {
    names.iter().map(|n| format!("\"{n}\"")).collect::<Vec<_>>().join(between)
}

fn check(spec: &OptionSpec, value: &str) -> Result<(), Report> {
    // The value is left out of messages: it may be a secret in the wrong place.
    let refuse = |what: String| {
        Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("invalid value for option \"{}\"", spec.name),
        )
        .detail(what))
    };
    match spec.kind {
        Kind::Text => {}
        Kind::Boolean => match parse_bool(value) {
            None => return refuse("It takes a Boolean value.".into()),
            Some(false) if spec.name == "password_required" && !is_superuser() => {
                return Err(superusers_only("password_required=false is superuser-only").hint("User mappings with the password_required option set to false may only be created or changed by a superuser."));
            }
            Some(_) => {}
        },
        Kind::Names => {
            if identifier::parse_identifiers(value).is_err() {
                return refuse("It takes names separated by commas.".into());
            }
        }
        Kind::OneOf(words) => {
            if !words.contains(&value) {
                return refuse(format!("It takes {}.", quoted(words, " or ")));
            }
        }
        Kind::Integer(min, max) => {
            if !value.trim().parse::<i64>().is_ok_and(|v| (min..=max).contains(&v)) {
                return refuse(format!("It takes a whole number from {min} to {max}."));
            }
        }
        Kind::Number(min) => {
            if !value.trim().parse::<f64>().is_ok_and(|v| v >= min && v.is_finite()) {
                return refuse(format!("It takes a number that is at least {min}."));
            }
        }
    }
    Ok(())
}

fn superusers_only(message: impl Into<String>) -> Report {
    Report::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message)
}

/// The spellings that boolin takes, abbreviations aside.
pub fn parse_bool(value: &str) -> Option<bool> {
    match value.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "on" | "yes" | "y" | "1" => Some(true),
        "false" | "f" | "off" | "no" | "n" | "0" => Some(false),
        _ => None,
    }
}

/// Levenshtein's distance.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, ca) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, cb) in b.iter().enumerate() {
            let cost = diagonal + usize::from(ca != *cb);
            diagonal = row[j + 1];
            row[j + 1] = cost.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}
