//! The planners read a `Var` only through `fdw/src/router/column_ref.rs`, which keeps its query level
//! with its numbers.

use std::fs;
use std::path::Path;

/// The fields of a `Var` that mean nothing without its level, and PostgreSQL's functions that hand them
/// out. `pull_varattnos` also overlooks sub-selects.
const BARE: [&str; 4] = ["varno", "varattno", "varlevelsup", "pull_var"];

/// The numbers of the lines of code that use one of them.
fn bare_uses(source: &str) -> Vec<usize> {
    let code = (1..).zip(source.lines()).filter(|(_, line)| !line.trim_start().starts_with("//"));
    code.filter(|(_, line)| BARE.iter().any(|word| line.contains(word))).map(|(at, _)| at).collect()
}

fn collect(path: &Path, files: &mut usize, found: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect(&entry.unwrap().path(), files, found);
        }
    } else if !path.ends_with("router/column_ref.rs") {
        *files += 1;
        let lines = bare_uses(&fs::read_to_string(path).unwrap());
        found.extend(lines.iter().map(|line| format!("{}:{line}", path.display())));
    }
}

#[test]
fn planners_do_not_read_column_numbers_without_their_level() {
    for folder in ["router", "node_statement"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fdw/src").join(folder);
        let (mut files, mut found) = (0, Vec::new());
        collect(&path, &mut files, &mut found);
        assert!(files > 0, "no sources in {folder}");
        assert_eq!(found, Vec::<String>::new(), "use ColumnRef or OwnColumn instead");
    }
}

#[test]
fn a_bare_use_is_found_in_code_but_not_in_comments() {
    let source = "// varno\nif (*v).varno == 1 {}\nlet n = column.number;\npull_varattnos(e);";
    assert_eq!(bare_uses(source), [2, 4]);
}
