//! Unique keys without the distribution columns. pg_dump sees each as a key and two triggers. A cluster makes
//! these by itself, and a plain server needs none.

use std::collections::HashSet;

/// pg_dump's text without those triggers.
pub fn without_triggers(dump: &str) -> String {
    let enabling = |(table, name)| format!("ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name};");
    let enablings: HashSet<_> = dump.lines().filter_map(trigger_of).map(enabling).collect();
    let is_left = |line: &&str| trigger_of(line).is_none() && !enablings.contains(line.trim_end());
    dump.split_inclusive('\n').filter(is_left).collect()
}

/// Its table and its name.
fn trigger_of(line: &str) -> Option<(&str, &str)> {
    const CALL: &str = " EXECUTE FUNCTION shardman.keep_unique(";
    let (trigger, _) = line.strip_prefix("CREATE TRIGGER ")?.split_once(CALL)?;
    let (name, event) = trigger.split_once(" AFTER ")?;
    let (before, _) = event.rsplit_once(" FOR EACH ")?;
    let (_, table) = before.rsplit_once(" ON ")?;
    Some((table, name))
}

#[cfg(test)]
mod tests {
    use super::without_triggers;

    #[test]
    fn keys_stay_and_their_triggers_go() {
        let dump = "\
CREATE UNIQUE INDEX \"The key\" ON public.member USING btree (id);
CREATE TRIGGER \"The key\" AFTER INSERT OR DELETE OR UPDATE OF id, org ON public.member FOR EACH ROW EXECUTE FUNCTION shardman.keep_unique('key_2');
ALTER TABLE public.member ENABLE ALWAYS TRIGGER \"The key\";
CREATE TRIGGER truncate_key_2 AFTER TRUNCATE ON public.member FOR EACH STATEMENT EXECUTE FUNCTION shardman.keep_unique('key_2');
ALTER TABLE public.member ENABLE ALWAYS TRIGGER truncate_key_2;
ALTER TABLE public.member ENABLE ALWAYS TRIGGER other;
";
        let wanted = "\
CREATE UNIQUE INDEX \"The key\" ON public.member USING btree (id);
ALTER TABLE public.member ENABLE ALWAYS TRIGGER other;
";
        assert_eq!(without_triggers(dump), wanted);
    }
}
