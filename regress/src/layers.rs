//! Checks that imports run one way, in the order that `ARCHITECTURE.md` gives.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use petgraph::Graph;
use petgraph::algo::tarjan_scc;

/// Folders whose files must not form a circle either. This holds for the top of every crate, too.
const LAYERED_FILES: [&str; 1] = ["fdw/src/node_statement"];

/// The names from the top of a crate down to a module or an item.
type ItemPath = Vec<String>;
/// The code of each module of a crate.
type Modules = BTreeMap<ItemPath, String>;
/// Pairs of an importing and an imported module.
type Imports = BTreeSet<(String, String)>;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The folders of the workspace's crates.
fn crates() -> Vec<String> {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = manifest.lines().find(|line| line.starts_with("members = ")).unwrap();
    members.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Reads the modules below `folder`, without comments and without their modules of tests.
fn read_modules(folder: &Path, path: &[String]) -> Modules {
    let mut modules = Modules::new();
    for entry in fs::read_dir(folder).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        let is_parent = ["mod", "lib", "main"].contains(&name.as_str());
        let path = if is_parent { path.to_vec() } else { [path, &[name]].concat() };
        if file.is_dir() {
            modules.extend(read_modules(&file, &path));
        } else if file.extension().is_some_and(|it| it == "rs") && !file.ends_with("tests.rs") {
            let source = fs::read_to_string(file).unwrap();
            let lines = source.lines().take_while(|line| *line != "mod tests {");
            let code: Vec<_> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
            *modules.entry(path).or_default() += &code.join("\n");
        }
    }
    modules
}

/// Parses the tree of paths that `text` begins with, such as `super::{a, b::C}`, relative to `base`.
fn parse_paths(text: &mut &str, mut base: ItemPath) -> Vec<ItemPath> {
    *text = text.trim_start();
    if text.starts_with('{') {
        let mut paths = Vec::new();
        while !text.starts_with('}') {
            *text = &text[1..];
            paths.extend(parse_paths(text, base.clone()));
            *text = &text[text.find([',', '}']).unwrap()..];
        }
        *text = &text[1..];
        return paths;
    }
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    match &text[..end] {
        "" | "self" => {}
        "crate" => base.clear(),
        "super" => base.truncate(base.len().saturating_sub(1)),
        name => base.push(name.to_owned()),
    }
    *text = &text[end..];
    let Some(rest) = text.strip_prefix("::") else { return vec![base] };
    *text = rest;
    parse_paths(text, base)
}

/// What the code of `module` names through `crate::` and `super::`.
fn paths_in(code: &str, module: &ItemPath) -> Vec<ItemPath> {
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let starts = starts.filter(|(at, _)| !code[..*at].ends_with("::"));
    starts.flat_map(|(at, _)| parse_paths(&mut &code[at..], module.clone())).collect()
}

/// The imports between the children of `parent`. What `parent` exports counts for the child that defines it.
fn imports_below(modules: &Modules, parent: &ItemPath) -> Imports {
    let child = |path: &ItemPath| path.strip_prefix(parent.as_slice())?.first().cloned();
    let is_child = |name: &String| modules.keys().any(|it| child(it).as_ref() == Some(name));
    let uses = modules[parent].split("use ").skip(1);
    let exports: Vec<_> = uses.flat_map(|mut it| parse_paths(&mut it, parent.clone())).collect();
    let definer = |name: String| match is_child(&name) {
        true => Some(name),
        false => child(exports.iter().find(|it| it.last() == Some(&name))?).filter(is_child),
    };
    let mut imports = Imports::new();
    for (module, code) in modules {
        let Some(from) = child(module) else { continue };
        let named: BTreeSet<_> = paths_in(code, module).iter().filter_map(child).collect();
        let others = named.into_iter().filter_map(definer).filter(|to| *to != from);
        imports.extend(others.map(|to| (from.clone(), to)));
    }
    imports
}

/// The sets of modules that all reach one another.
fn circles(imports: &Imports) -> Vec<BTreeSet<&str>> {
    let (mut graph, mut nodes) = (Graph::<&str, ()>::new(), BTreeMap::new());
    for (from, to) in imports {
        let [from, to] =
            [from, to].map(|it| *nodes.entry(it).or_insert_with(|| graph.add_node(it)));
        graph.add_edge(from, to, ());
    }
    let circles = tarjan_scc(&graph).into_iter().filter(|it| it.len() > 1);
    circles.map(|circle| circle.into_iter().map(|node| graph[node]).collect()).collect()
}

/// The modules of a crate that the tables of `ARCHITECTURE.md` list, the lowest first.
fn documented_order(name: &str) -> Vec<String> {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let prefix = format!("| `{name}/src/");
    let rows = page.lines().filter_map(|line| line.strip_prefix(&prefix)?.split(['`', '.']).next());
    rows.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_folder_is_in_a_circle_of_imports() {
        let mut found = Vec::new();
        for name in crates() {
            let source = root().join(&name).join("src");
            let modules = read_modules(&source, &[]);
            for parent in modules.keys() {
                let folder = source.join(parent.join("/"));
                if !folder.is_dir() {
                    continue;
                }
                let with_files =
                    parent.is_empty() || LAYERED_FILES.iter().any(|it| folder.ends_with(it));
                for circle in circles(&imports_below(&modules, parent)) {
                    if with_files || circle.iter().any(|it| folder.join(it).join("mod.rs").exists())
                    {
                        found.push(format!("{name}/src/{}: {circle:?}", parent.join("/")));
                    }
                }
            }
        }
        assert_eq!(found, Vec::<String>::new());
    }

    #[test]
    fn imports_follow_the_documented_order() {
        for name in ["cluster", "raft", "fdw", "pg_ext"] {
            let modules = read_modules(&root().join(name).join("src"), &[]);
            let order = documented_order(name);
            let place = |module: &String| order.iter().position(|it| it == module);
            // In `pg_ext` every module is a layer; elsewhere the folders are.
            let depth = if name == "pg_ext" { 1 } else { 2 };
            for path in modules.keys().filter(|path| path.len() >= depth) {
                assert!(place(&path[0]).is_some(), "ARCHITECTURE.md lacks {name}/src/{}", path[0]);
            }
            let imports = imports_below(&modules, &Vec::new());
            assert!(!imports.is_empty(), "no import was found in {name}");
            for (from, to) in imports {
                let is_upward = place(&from).zip(place(&to)).is_some_and(|(from, to)| from < to);
                assert!(!is_upward, "in {name}, {from} imports {to}, which is above it");
            }
        }
        assert!(documented_order("pg_ext").len() <= 16);
    }

    #[test]
    fn a_circle_is_found_however_it_is_written() {
        let count = |code: &str| {
            let sources = [
                ("", "pub use a::Exported;"),
                ("a", "use crate::{c, b::{X as Z, Y,}};"),
                ("b", ""),
                ("b/inner", code),
                ("c", ""),
            ];
            let path = |text: &str| text.split_terminator('/').map(str::to_owned).collect();
            let modules = sources.map(|(name, code)| (path(name), code.to_owned())).into();
            circles(&imports_below(&modules, &Vec::new())).len()
        };
        assert_eq!(count("use crate::c::Z; use super::a;"), 0);
        assert_eq!(count("fn f() { crate::a::g() }"), 1);
        assert_eq!(count("use super::super::{c, a::G};"), 1);
        assert_eq!(count("use crate::Exported;"), 1);
    }
}
