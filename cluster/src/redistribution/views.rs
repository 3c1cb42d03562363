//! Redirecting views to the table that is about to replace theirs.

use crate::environment::OPERATOR_SCHEMAS;
use crate::sql_text::literal;

/// Has the views of a node that read a table read the one of the same name in the schema `new`, if that is on the node.
/// They keep their privileges.
pub fn redirect_views(schema: &str, table: &str, new: &str) -> String {
    // Where the current table is while views are printed: no other text in them looks like it.
    let aside = format!("{new}_old");
    let (schema, table, new) = (literal(schema), literal(table), literal(new));
    let body = format!(
        "DECLARE
             present pg_catalog.oid := pg_catalog.to_regclass(pg_catalog.format('%I.%I', {schema}, {table}));
             new pg_catalog.text := pg_catalog.format('%I.%I', {new}, {table});
             views pg_catalog.text[] := shardman.schema_views(ARRAY[present]);
             view pg_catalog.text;
             path pg_catalog.text := pg_catalog.current_setting('search_path');
         BEGIN
             IF pg_catalog.to_regclass(new) IS NULL OR pg_catalog.cardinality(views) OPERATOR(pg_catalog.=) 0 THEN
                 RETURN;
             END IF;
             CREATE SCHEMA {aside};
             UPDATE pg_catalog.pg_class SET relnamespace = '{aside}'::pg_catalog.regnamespace WHERE oid OPERATOR(pg_catalog.=) present;
             views := shardman.schema_views(ARRAY[present]);
             UPDATE pg_catalog.pg_class SET relnamespace = pg_catalog.quote_ident({schema})::pg_catalog.regnamespace
                 WHERE oid OPERATOR(pg_catalog.=) present;
             DROP SCHEMA {aside};
             -- As they were printed.
             PERFORM pg_catalog.set_config('search_path', pg_catalog.concat_ws(', ', 'pg_catalog', ({OPERATOR_SCHEMAS}), 'pg_temp'), true);
             FOREACH view IN ARRAY views LOOP
                 EXECUTE pg_catalog.replace(view, pg_catalog.format('%I.%I', '{aside}', {table}), new);
             END LOOP;
             PERFORM pg_catalog.set_config('search_path', path, true);
         END"
    );
    format!("DO {}", literal(&body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_twice() {
        let block = redirect_views("s", "it's", "shardman_new_1");
        assert!(block.starts_with("DO 'DECLARE"), "{block}");
        assert!(block.contains("''it''''s''"), "{block}");
    }
}
