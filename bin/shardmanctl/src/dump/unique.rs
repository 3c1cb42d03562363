//! Unique keys without the distribution columns. pg_dump sees each as a key and two triggers. A cluster makes
//! these by itself, and a plain server needs none.

use std::collections::HashSet;

use super::statements::{Edit, Statement};

/// Removes the statements that create and enable those triggers.
pub fn without_triggers(statements: &[Statement<'_>]) -> Vec<Edit> {
    let triggers: HashSet<_> = statements.iter().filter_map(created).collect();
    let is_about_one = |statement: &&Statement<'_>| {
        created(statement).or_else(|| enabled(statement)).is_some_and(|it| triggers.contains(&it))
    };
    statements.iter().filter(is_about_one).map(Statement::remove).collect()
}

/// The table and the name of the trigger for a unique key that a statement creates.
fn created<'a>(statement: &Statement<'a>) -> Option<(String, &'a str)> {
    let name = statement.after(0, "CREATE TRIGGER")?;
    statement.find(name, "EXECUTE FUNCTION shardman . keep_unique")?;
    let (table, _) = statement.table(statement.find(name, "ON")? + 1)?;
    Some((table, statement.token(name)))
}

/// The table and the name of the trigger that a statement enables.
fn enabled<'a>(statement: &Statement<'a>) -> Option<(String, &'a str)> {
    let (table, at) = statement.table(statement.after(0, "ALTER TABLE")?)?;
    Some((table, statement.token(statement.after(at, "ENABLE ALWAYS TRIGGER")?)))
}

#[cfg(test)]
mod tests {
    use super::super::statements::{edited, statements};
    use super::without_triggers;

    #[test]
    fn keys_stay_and_their_triggers_go() {
        let dump = "\
CREATE UNIQUE INDEX \"The key\" ON public.member USING btree (id);
CREATE TRIGGER \"The\n ON key\" AFTER INSERT OR DELETE OR UPDATE OF id, org ON public.member FOR EACH ROW EXECUTE FUNCTION shardman.keep_unique('key_2');
ALTER TABLE public.member ENABLE ALWAYS TRIGGER \"The\n ON key\";
CREATE TRIGGER truncate_key_2 AFTER TRUNCATE ON public.member FOR EACH STATEMENT EXECUTE FUNCTION shardman.keep_unique('key_2');
ALTER TABLE public.member ENABLE ALWAYS TRIGGER truncate_key_2;
ALTER TABLE public.member ENABLE ALWAYS TRIGGER other;
";
        let wanted = "\
CREATE UNIQUE INDEX \"The key\" ON public.member USING btree (id);
\n\n\n
ALTER TABLE public.member ENABLE ALWAYS TRIGGER other;
";
        assert_eq!(edited(dump, without_triggers(&statements(dump).unwrap())), wanted);
    }
}
