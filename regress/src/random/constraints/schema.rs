//! Four tables with the same columns, of which each but the first references an earlier one.

use crate::random::Prng;

/// The tables. A row has the key `(k, n)` and a unique `code`, and references a row by `(k, up)` or by `up` alone.
pub const TABLES: [&str; 4] = ["ca", "cb", "cc", "cd"];

/// All rows, and the calls of triggers.
pub const CONTENTS: &str = "SELECT 'ca' || ca FROM ca UNION ALL SELECT 'cb' || cb FROM cb
    UNION ALL SELECT 'cc' || cc FROM cc UNION ALL SELECT 'cd' || cd FROM cd UNION ALL TABLE trail";

/// The trigger functions. `count_up` and `hand_over` use only their row.
pub const FUNCTIONS: &str = "
    CREATE OR REPLACE FUNCTION note_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO trail VALUES (concat_ws(' ', TG_TABLE_NAME, TG_NAME, TG_OP, OLD, NEW)); RETURN coalesce(NEW, OLD); END $$;
    CREATE OR REPLACE FUNCTION note_rows() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO trail SELECT concat_ws(' ', TG_NAME, seen) FROM seen; RETURN NULL; END $$;
    CREATE OR REPLACE FUNCTION count_up() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        NEW.v := NEW.v + 1; RETURN NEW; END $$;
    CREATE OR REPLACE FUNCTION hand_over() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.v < 0 THEN NEW.k := NEW.k + 50; NEW.v := 0; END IF; RETURN NEW; END $$";

/// Triggers for any table: what stands in front of the table's name, and what follows it.
const ROW_TRIGGERS: [(&str, &str); 5] = [
    ("TRIGGER noted AFTER INSERT OR UPDATE OR DELETE", "FOR EACH ROW EXECUTE FUNCTION note_row()"),
    (
        "TRIGGER keyed AFTER UPDATE OF k",
        "FOR EACH ROW WHEN (OLD.k <> NEW.k) EXECUTE FUNCTION note_row()",
    ),
    ("TRIGGER early BEFORE INSERT OR UPDATE OR DELETE", "FOR EACH ROW EXECUTE FUNCTION note_row()"),
    ("TRIGGER counted BEFORE INSERT OR UPDATE", "FOR EACH ROW EXECUTE FUNCTION count_up()"),
    (
        "CONSTRAINT TRIGGER late AFTER UPDATE OR DELETE",
        "INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_row()",
    ),
];

/// Triggers for the first table, which no action changes.
const FIRST_TRIGGERS: [(&str, &str); 4] = [
    ("TRIGGER handed BEFORE INSERT OR UPDATE", "FOR EACH ROW EXECUTE FUNCTION hand_over()"),
    ("TRIGGER olds AFTER UPDATE", "REFERENCING OLD TABLE AS seen EXECUTE FUNCTION note_rows()"),
    ("TRIGGER news AFTER UPDATE", "REFERENCING NEW TABLE AS seen EXECUTE FUNCTION note_rows()"),
    ("TRIGGER gone AFTER DELETE", "REFERENCING OLD TABLE AS seen EXECUTE FUNCTION note_rows()"),
];

const SUBPARTITIONS: [&str; 2] = [
    ", partition_by = 'n', partition_bounds = '{{minvalue,2},{2,5000},{5000,maxvalue}}'",
    ", partition_by = 'LIST (n)', partition_bounds = '{{1,1002},{default}}'",
];

/// The statements that create and fill the tables, each with what follows it on a cluster, and queries for the rows
/// that violate a key.
pub fn draw(prng: &mut Prng) -> (Vec<(String, String)>, String) {
    let mut violations = String::new();
    let mut all = vec![(
        "CREATE TABLE trail (what text)".to_owned(),
        " WITH (distributed_by = 'what', num_parts = 1)".to_owned(),
    )];
    // With subpartitions, each unique key has their column, and neither foreign keys nor triggers are deferrable.
    let has_ranges = prng.one_in(3);
    let (unique, ranges) =
        if has_ranges { ("code, n", *prng.pick(&SUBPARTITIONS)) } else { ("code", "") };
    for (at, table) in TABLES.iter().enumerate() {
        let options = match prng.below(6) {
            _ if at == 0 => "distributed_by = 'k', num_parts = 4",
            0 => "distributed_by = 'k', num_parts = 3",
            1 => "distributed_by = 'code', num_parts = 3",
            _ => "distributed_by = 'k', colocate_with = 'ca'",
        };
        let is_by_code = prng.one_in(4) && !has_ranges;
        let (own, theirs) = if is_by_code { ("up", "code") } else { ("k, up", "k, n") };
        let reference = (at > 0).then(|| {
            let referenced = TABLES[prng.below(at)];
            violations += &format!(
                "SELECT '{table}', {own} FROM {table} WHERE ({own}) IS NOT NULL
                 EXCEPT SELECT '{table}', {theirs} FROM {referenced};"
            );
            let actions = actions(!has_ranges, prng);
            format!(", FOREIGN KEY ({own}) REFERENCES {referenced} ({theirs}) {actions}")
        });
        for key in [unique, "k, n"] {
            violations += &format!(
                "SELECT '{table}', {key} FROM {table} WHERE ({key}) IS NOT NULL GROUP BY {key} HAVING count(*) > 1;"
            );
        }
        // The last table is not referenced, so its key may be deferrable.
        let timing =
            if at == 3 { prng.pick(&["", "DEFERRABLE", "INITIALLY DEFERRED"]) } else { "" };
        all.push((
            format!(
                "CREATE TABLE {table} (k int DEFAULT 1, n int, code int, up int DEFAULT 1, v int CHECK (v < 90),
                    twice int GENERATED ALWAYS AS (k * 2) STORED, CONSTRAINT {table}_code UNIQUE ({unique}), UNIQUE (k, n) {timing}{})",
                reference.unwrap_or_default()
            ),
            format!(" WITH ({options}{ranges})"),
        ));
        let up = if is_by_code { "i" } else { "1" };
        let mut rest = vec![format!(
            "INSERT INTO {table} SELECT (i + 1) / 2, 2 - i % 2, i, {up}, 0 FROM generate_series(1, {}) AS i",
            16 - 2 * at
        )];
        let triggers = ROW_TRIGGERS.iter().chain(FIRST_TRIGGERS.iter().filter(|_| at == 0));
        rest.extend(
            triggers
                .filter(|(head, _)| {
                    prng.one_in(4) && !(has_ranges && head.starts_with("CONSTRAINT"))
                })
                .map(|(head, tail)| format!("CREATE {head} ON {table} {tail}")),
        );
        all.extend(rest.into_iter().map(|sql| (sql, String::new())));
    }
    (all, violations)
}

/// The actions and the timing of a foreign key.
fn actions(may_defer: bool, prng: &mut Prng) -> String {
    let on_update = prng.pick(&[
        "CASCADE",
        "CASCADE",
        "CASCADE",
        "CASCADE",
        "NO ACTION",
        "RESTRICT",
        "SET NULL",
        "SET DEFAULT",
    ]);
    let on_delete =
        prng.pick(&["CASCADE", "CASCADE", "NO ACTION", "RESTRICT", "SET NULL", "SET NULL (up)"]);
    let timing =
        if may_defer { prng.pick(&["", "", "DEFERRABLE", "INITIALLY DEFERRED"]) } else { "" };
    format!("ON UPDATE {on_update} ON DELETE {on_delete} {timing}")
}
