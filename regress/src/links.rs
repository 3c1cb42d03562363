//! Whatever a page links to is there, and so is every page that code or a message names.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

fn tree() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// The text files of the tree, without what builds and Git make.
fn texts(folder: &Path, found: &mut BTreeMap<PathBuf, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_symlink() || name == "target" || (name.starts_with('.') && name != ".github") {
            continue;
        }
        if path.is_dir() {
            texts(&path, found);
        } else if let Ok(text) = fs::read_to_string(&path) {
            found.insert(path, text);
        }
    }
}

/// A page without its code.
fn prose(page: &str) -> String {
    let mut is_code = false;
    let mut prose = String::new();
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code && !line.starts_with("    ") {
            let outside = line.split('`').step_by(2);
            prose.extend(outside.flat_map(|part| [part, "`"]));
            prose.push('\n');
        }
    }
    prose
}

/// What `[text](target)` and `![text](target)` lead to.
fn targets(prose: &str) -> Vec<&str> {
    let links = prose.split("](").skip(1);
    links.filter_map(|rest| rest.split_once(')')).map(|(target, _)| target).collect()
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let mut is_code = false;
    let mut found: Vec<String> = Vec::new();
    for line in page.lines() {
        is_code ^= line.starts_with("```");
        let heading = line.trim_start_matches('#');
        if is_code || heading.len() == line.len() || !heading.starts_with(' ') {
            continue;
        }
        let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let anchor = kept.collect::<String>().to_lowercase().replace(' ', "-");
        let before = found.iter().filter(|it| **it == anchor).count();
        found.push(if before == 0 { anchor } else { format!("{anchor}-{before}") });
    }
    found
}

/// A path without `.` and `..`.
fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => assert!(normal.pop(), "{}", path.display()),
            Component::CurDir => {}
            other => normal.push(other),
        }
    }
    normal
}

/// What is wrong with a link of the page at `path`.
fn broken(path: &Path, target: &str, texts: &BTreeMap<PathBuf, String>) -> Option<String> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = match file {
        "" => path.to_owned(),
        file => normal(&path.parent().unwrap().join(file)),
    };
    let is_there = match texts.get(&file) {
        Some(page) => anchor.is_empty() || anchors(page).iter().any(|it| it == anchor),
        None => anchor.is_empty() && file.exists(),
    };
    (!is_there).then(|| format!("{}: {target}", path.display()))
}

/// The pages `docs/….md` that a text names.
fn named_pages(text: &str) -> Vec<&str> {
    let is_path = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let starts = text.match_indices("docs/").map(|(at, _)| &text[at..]);
    starts
        .filter_map(|rest| {
            let path = &rest[..rest.find(|c| !is_path(c)).unwrap_or(rest.len())];
            path.find(".md").map(|end| &path[..end + 3])
        })
        .collect()
}

#[test]
fn every_link_leads_somewhere() {
    let tree = tree();
    let mut all = BTreeMap::new();
    texts(&tree, &mut all);
    let mut links = 0;
    let mut wrong = Vec::new();
    for (path, text) in &all {
        if path.extension().is_some_and(|it| it == "md") {
            let prose = prose(text);
            let targets = targets(&prose);
            links += targets.len();
            wrong.extend(targets.iter().filter_map(|target| broken(path, target, &all)));
        }
        if !path.ends_with("regress/src/links.rs") {
            let named = named_pages(text).into_iter().filter(|page| !tree.join(page).exists());
            wrong.extend(named.map(|page| format!("{}: {page}", path.display())));
        }
    }
    assert!(links > 50, "{links} links were found");
    assert_eq!(wrong, Vec::<String>::new());
}

#[test]
fn the_index_has_every_page() {
    let docs = tree().join("docs");
    for (index, folders) in [
        (docs.join("README.md"), vec![docs.clone(), docs.join("reference")]),
        (tree().join("ARCHITECTURE.md"), vec![docs.join("design")]),
    ] {
        let page = prose(&fs::read_to_string(&index).unwrap());
        let linked = targets(&page).into_iter().map(|it| normal(&index.parent().unwrap().join(it)));
        let linked: Vec<_> = linked.collect();
        for folder in folders {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                let is_page = path.extension().is_some_and(|it| it == "md") && path != index;
                assert!(!is_page || linked.contains(&path), "{} is in no index", path.display());
            }
        }
    }
}

#[test]
fn links_and_anchors_are_found_as_github_finds_them() {
    let page = "# The `one` (and only)\n\n[a](x.md#b) `[no](code)` ![c](d.png)\n\n    [no](code)\n\n## Twice\n## Twice\n";
    assert_eq!(targets(&prose(page)), ["x.md#b", "d.png"]);
    assert_eq!(anchors(page), ["the-one-and-only", "twice", "twice-1"]);
    assert_eq!(
        named_pages("see docs/a.md, docs/b/c.md#d and docs/images"),
        ["docs/a.md", "docs/b/c.md"]
    );
    let texts = BTreeMap::from([(PathBuf::from("/docs/a.md"), page.to_owned())]);
    let broken = |target| broken(Path::new("/docs/a.md"), target, &texts).is_some();
    assert_eq!(["#twice", "a.md#twice-1", "../docs/a.md"].map(broken), [false; 3]);
    assert_eq!(["#thrice", "b.md", "a.md#thrice"].map(broken), [true; 3]);
}

/// What is wrong with a name in backticks, if it is that of a file or a function. `place` is the file
/// that the page says the function is in.
fn is_missing(name: &str, place: Option<&str>, code: &BTreeMap<&PathBuf, &String>) -> bool {
    if name.ends_with(".rs") || name.ends_with(".sql") {
        return !code.keys().any(|path| path.ends_with(name));
    }
    if let Some(function) = name.strip_suffix("()") {
        let function = function.rsplit(['.', ':']).next().unwrap();
        let definitions = [
            format!("fn {function}("),
            format!("fn {function}<"),
            format!("FUNCTION shardman.{function}("),
        ];
        let mut files = code.iter().filter(|(path, _)| place.is_none_or(|it| path.ends_with(it)));
        return function != "now"
            && !files.any(|(_, text)| definitions.iter().any(|it| text.contains(it)));
    }
    let is_path = name.contains('/') && !name.contains(['<', ' ', '{', '…']);
    is_path && !tree().join(name).exists()
}

#[test]
fn files_and_functions_that_the_architecture_names_are_there() {
    let mut all = BTreeMap::new();
    texts(&tree(), &mut all);
    let (pages, code): (BTreeMap<_, _>, _) =
        all.iter().partition(|(path, _)| path.extension().is_some_and(|it| it == "md"));
    let (mut names, mut missing) = (0, Vec::new());
    for (page, text) in pages {
        if !page.ends_with("ARCHITECTURE.md") && !page.parent().unwrap().ends_with("docs/design") {
            continue;
        }
        let prose = text.split("```").step_by(2).collect::<String>();
        let parts: Vec<_> = prose.split('`').collect();
        for at in (1..parts.len()).step_by(2) {
            let place =
                parts.get(at + 2).filter(|it| parts[at + 1].trim() == "in" && it.ends_with(".rs"));
            names += 1;
            if is_missing(parts[at], place.copied(), &code) {
                missing.push(format!("{}: {}", page.display(), parts[at]));
            }
        }
    }
    assert!(names > 300, "{names} names were found");
    assert_eq!(missing, Vec::<String>::new());
}
