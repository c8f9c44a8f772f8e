//! Guards the crate's structure by reading its sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The code of each file by its path below `src`, without comments and tests.
fn sources() -> BTreeMap<String, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (mut pending, mut sources) = (vec![root.clone()], BTreeMap::new());
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(&root).expect("below src").display().to_string();
        if path.is_dir() {
            pending.extend(fs::read_dir(path).expect("a directory").map(|entry| entry.expect("an entry").path()));
        } else if name.ends_with(".rs") && !name.ends_with("tests.rs") && name != "testing.rs" {
            let text = fs::read_to_string(path).expect("a source file");
            let code = text.lines().map(str::trim).take_while(|line| !line.ends_with("mod tests {"));
            sources.insert(name, code.filter(|line| !line.starts_with("//")).collect::<Vec<_>>().join(" "));
        }
    }
    sources
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

#[test]
fn top_level_modules_form_no_cycle() {
    let (sources, mut uses) = (sources(), BTreeMap::<&str, BTreeSet<&str>>::new());
    for (file, code) in sources.iter().filter(|(file, _)| *file != "compat.rs") {
        let module = words(file).next().unwrap();
        for path in code.split("crate::").skip(1) {
            let paths = path
                .strip_prefix('{')
                .map_or(vec![path], |group| group.split(';').next().unwrap().split(',').collect());
            let used = paths.into_iter().filter_map(|path| words(path.trim()).next());
            uses.entry(module).or_default().extend(used.filter(|used| *used != module));
        }
    }
    assert!(uses["node"].contains("peering") && uses["api"].contains("node"), "the scan finds dependencies");
    while let Some((&leaf, _)) = uses.iter().find(|(_, used)| used.iter().all(|used| !uses.contains_key(used))) {
        uses.remove(leaf);
    }
    assert!(uses.is_empty(), "these modules are in a cycle or depend on one: {uses:#?}");
}

#[test]
fn only_the_event_loop_touches_the_node() {
    let sources = sources();
    let files_with = |patterns: &[&str]| -> Vec<&str> {
        let matching = sources.iter().filter(|(_, code)| patterns.iter().any(|pattern| code.contains(pattern)));
        matching.map(|(file, _)| file.as_str()).collect()
    };
    assert_eq!(
        files_with(&["impl Node {"]),
        ["node/compat.rs", "node/dispatch.rs", "node/mod.rs", "node/outputs.rs", "node/requests.rs", "node/status.rs"]
    );
    assert_eq!(
        files_with(&["&mut Node)", "&mut Node,", "&Node)", "&Node,", ".ask(|", ".ask(move |"]),
        ["node/handle.rs"]
    );
}
