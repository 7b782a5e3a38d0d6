//! Checks the structure of `src`: layering, import cycles, restricted APIs and module layout.
//!
//! The checks work on the source text and rely on it being formatted by rustfmt.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The page whose diagram defines the layers.
const ARCHITECTURE: &str = include_str!("../src/guide/architecture.md");

/// Modules that may import less than their layer may, each with the highest layer that it uses. Most of them do no I/O,
/// so that a test can run them without a node.
const SELF_CONTAINED: &[(&str, &str)] = &[
    ("cluster::quorum", "metadata"),
    ("cluster::replication", "partition"),
    ("cluster::transport", "panic_guard"),
    ("group::state_machine", "metadata"),
    ("metadata::quorum", "protocol"),
    ("metadata::state_machine", "tiering"),
    ("partition::journal", "segment"),
    ("partition::metadata::leader_epochs", "panic_guard"),
    ("transaction::state_machine", "protocol"),
];

/// Restricted names, each with the files and directories that may use it.
const RESTRICTED: &[(&str, &[&str])] = &[
    ("std::fs", &["segment/tests/", "storage/"]),
    ("memmap2", &["storage/mmap.rs"]),
    (
        "unsafe",
        &[
            "cli/serve/memory.rs",
            "storage/mmap.rs",
            "storage/platform/unix/mod.rs",
            "storage/platform/windows/win32.rs",
            "cluster/transport/tcp/socket/windows.rs",
        ],
    ),
    // On macOS, only the standard library's syncs use `F_FULLFSYNC`.
    ("::fsync", &[]),
    ("::fdatasync", &[]),
    ("thread::spawn", &["runtime/", "log/tests/"]),
    ("thread::Builder", &["runtime/", "cluster/transport/tcp/", "tiering/store/cloud/", "wire/listener/threads.rs"]),
    ("std::net", &["cluster/transport/tcp/", "wire/listener/"]),
    ("mio", &["wire/listener/"]),
    (
        "rustls",
        &["cluster/transport/tcp/certificate_advice.rs", "cluster/transport/tcp/tls.rs", "wire/listener/tls.rs"],
    ),
    ("SystemTime", &["clock/mod.rs"]),
    ("Instant", &["clock/mod.rs"]),
    ("getrandom", &["util/random.rs"]),
    ("fastrand", &["util/random.rs"]),
    ("tracing", &["util/trace.rs", "cli/serve/"]),
    ("::metrics", &["util/metrics.rs", "lag/tests/metrics.rs"]),
    ("use metrics", &["util/metrics.rs", "cli/serve/monitoring/"]),
    ("parking_lot", &["util/sync/mod.rs", "util/sync/disk_waits.rs", "cli/serve/"]),
    ("std::sync::Mutex", &["util/sync/mod.rs"]),
    ("std::sync::RwLock", &["util/sync/mod.rs"]),
    ("HashMap", &["storage/file/mod.rs"]),
    ("HashSet", &[]),
    // The in-memory file system has an unrelated `Node` type.
    ("impl Node", &["node/mod.rs", "storage/memory/"]),
];

/// The command-line tool. It is a separate crate, so the layers do not apply to it.
const CLI: &str = "cli/";
/// The test programs of the command-line tool. Like those of the library, they are not checked.
const CLI_TESTS: &str = "cli/tests";
/// The restricted names that the command-line tool may use.
const ALLOWED_IN_CLI: &[&str] =
    &["std::fs", "std::net", "rustls", "thread::spawn", "thread::Builder", "SystemTime", "Instant"];

/// The public structs that never gain a field, because they are complete values or mirror a file format.
/// `Faults` is hidden from applications.
const EXHAUSTIVE_STRUCTS: &[&str] =
    &["ClockReading", "EndTxnMarker", "EntryId", "Faults", "Position", "ReplicaKey", "TopicPartition"];

const MAX_ROOT_EXPORTS: usize = 40;
const MAX_FOLDER_ENTRIES: usize = 25;

#[derive(Clone)]
struct Source {
    /// The file's path, relative to `src`.
    path: String,
    has_module_docs: bool,
    /// The text without comments and `#[cfg(test)]` items.
    code: String,
    /// The text without comments.
    code_with_tests: String,
    test_names: Vec<String>,
}

impl Source {
    fn new(path: &str, text: &str) -> Self {
        let test_name = |rest: &str| Some(rest.split_once("fn ")?.1.split_once('(')?.0.to_owned());
        Self {
            path: path.to_owned(),
            has_module_docs: text.starts_with("//!"),
            code: strip_comments_and_tests(text),
            code_with_tests: lines_without_comments(text).collect::<Vec<_>>().join("\n"),
            test_names: text.split("#[test]").skip(1).filter_map(test_name).collect(),
        }
    }

    /// Returns the module's path from the crate root.
    fn module(&self) -> Vec<&str> {
        self.path.trim_end_matches(".rs").split('/').filter(|name| !matches!(*name, "mod" | "lib" | "main")).collect()
    }

    /// Returns `true` if the module only declares other modules, to group them by subject.
    ///
    /// `cluster` may also export types for applications. The library itself must not import them from there.
    fn is_plain_folder(&self) -> bool {
        let is_export = |line: &str| self.path == "cluster/mod.rs" && line.starts_with("pub use admin::");
        let mut lines = self.code.lines().filter(|line| !is_export(line));
        lines.all(|line| line.is_empty() || line.starts_with("#[") || contains_word(line, "mod"))
    }

    /// Returns the paths that start with `crate` or `super`, rewritten to start at the crate root.
    fn imports(&self) -> Vec<Vec<&str>> {
        let module = self.module();
        let absolute = paths(&self.code).into_iter().filter_map(|path| {
            match path.iter().take_while(|name| **name == "super").count() {
                0 => path.strip_prefix(&["crate"]).map(<[_]>::to_vec),
                levels => Some([&module[..module.len().saturating_sub(levels)], &path[levels..]].concat()),
            }
        });
        absolute.filter(|path| !path.is_empty()).collect()
    }
}

fn sources() -> Vec<Source> {
    static SOURCES: OnceLock<Vec<Source>> = OnceLock::new();
    SOURCES.get_or_init(read_sources).clone()
}

fn read_sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = Vec::new();
    let mut pending = vec![root.clone()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(checked_entries(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let relative = path.strip_prefix(&root).unwrap().to_string_lossy().replace('\\', "/");
            sources.push(Source::new(&relative, &fs::read_to_string(&path).unwrap()));
        }
    }
    sources
}

/// Returns the entries of a folder in `src` that the checks apply to.
fn checked_entries(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| !path.ends_with(CLI_TESTS)).collect()
}

/// Returns the sources of the library, and those of the command-line tool with paths relative to its own root.
fn library_and_cli() -> (Vec<Source>, Vec<Source>) {
    let (library, mut cli): (_, Vec<_>) = sources().into_iter().partition(|source| !source.path.starts_with(CLI));
    for source in &mut cli {
        source.path.drain(..CLI.len());
    }
    (library, cli)
}

fn lines_without_comments(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| match line.split_once("//").or_else(|| line.split_once("doc = \"")) {
        Some((code, _)) if !code.ends_with(':') => code.trim_end(),
        _ => line,
    })
}

fn strip_comments_and_tests(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = lines_without_comments(text);
    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        if ["#[cfg(test)]", "#[cfg(all(test"].iter().any(|attribute| line.trim_start().starts_with(attribute)) {
            // Skip to the item's last line, which is indented like the attribute.
            lines.find(|last| indent(last) == indent(line) && last.ends_with([';', '}', ',']));
        } else {
            kept.push(line);
        }
    }
    kept.join("\n")
}

fn is_identifier_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns every path of two or more segments in `code`. `a::{b, c}` yields `a::b` and `a::c`.
fn paths(mut code: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    let mut path = Vec::new();
    let mut group_prefixes = Vec::new();
    loop {
        if path.is_empty() && group_prefixes.is_empty() {
            // Skip to the start of the next path.
            let Some(separator) = code.find("::") else { break };
            let before_path = code[..separator].trim_end_matches(is_identifier_char);
            code = &code[before_path.len()..];
        }
        let Some(first) = code.chars().next() else { break };
        let length = code.find(|c| !is_identifier_char(c)).unwrap_or(code.len());
        let (token, rest) = code.split_at(length.max(first.len_utf8()));
        code = rest;
        if token == "}" {
            group_prefixes.pop();
        } else if length > 0 {
            path.push(token);
            if rest.starts_with("::{") {
                group_prefixes.push(std::mem::take(&mut path));
            } else if !rest.strip_prefix("::").is_some_and(|next| next.starts_with(is_identifier_char)) {
                paths.push([group_prefixes.concat(), std::mem::take(&mut path)].concat());
            }
        }
    }
    paths.retain(|path| path.len() > 1);
    paths
}

/// Returns the imports that are part of a cycle between sibling modules.
///
/// A name that the parent re-exports counts as an import from the sibling that defines it. The modules in a plain folder
/// count as siblings of the modules next to the folder.
fn cyclic_imports(sources: &[Source]) -> Vec<String> {
    let modules: BTreeMap<_, _> = sources.iter().map(|source| (source.module(), paths(&source.code))).collect();
    let folders: BTreeSet<_> = sources.iter().filter(|source| source.is_plain_folder()).map(Source::module).collect();
    let enter_folders = |path: &[&str], mut length: usize| {
        while length < path.len() && folders.iter().any(|folder| *folder == path[..length]) {
            length += 1;
        }
        path[..length].join("::")
    };
    let mut edges: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for source in sources.iter().filter(|source| !source.module().contains(&"tests")) {
        let module = source.module();
        for import in source.imports() {
            let depth = module.iter().zip(&import).take_while(|(a, b)| a == b).count();
            if depth == module.len() || depth == import.len() {
                continue;
            }
            let parent = &module[..depth];
            let re_exports = modules[parent].iter().filter(|path| path.last() == Some(&import[depth]));
            let mut candidates = vec![import.clone()];
            candidates.extend(re_exports.map(|path| [parent, path.strip_prefix(&["self"]).unwrap_or(path)].concat()));
            let Some(definition) = candidates.iter().find(|path| modules.contains_key(&path[..=depth])) else {
                continue;
            };
            let importer = enter_folders(&module, depth + 1);
            let sibling = enter_folders(definition, depth + 1);
            if importer != sibling {
                edges.entry((importer, sibling)).or_default().extend(import.last().copied());
            }
        }
    }
    let mut successors: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for (from, to) in edges.keys() {
        successors.entry(from).or_default().push(to);
    }
    let is_reachable = |start: &String, goal: &String| {
        let mut seen = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            for &to in successors.get(module).into_iter().flatten() {
                let is_new = seen.insert(to);
                if is_new {
                    pending.push(to);
                }
            }
        }
        seen.contains(goal)
    };
    let cyclic = edges.iter().filter(|((from, to), _)| is_reachable(to, from));
    cyclic.map(|((from, to), names)| format!("{from} imports {names:?} from {to}")).collect()
}

/// Returns the entries of `src` in each row of the architecture's diagram, lowest row first.
fn layers() -> Vec<Vec<&'static str>> {
    let (_, section) = ARCHITECTURE.split_once("## Layers").unwrap();
    let diagram = section.split("```").nth(1).unwrap();
    let rows = diagram.lines().rev().filter_map(|line| line.split('│').nth(1));
    rows.map(|names| names.trim().split(", ").collect()).collect()
}

/// Returns the row of the diagram that names the top-level module `name`, counted from the bottom.
fn layer(name: &str) -> Option<usize> {
    static LAYERS: OnceLock<Vec<Vec<&str>>> = OnceLock::new();
    LAYERS.get_or_init(layers).iter().position(|row| row.contains(&name))
}

fn contains_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(start, _)| {
        !code[..start].ends_with(is_identifier_char) && !code[start + word.len()..].starts_with(is_identifier_char)
    })
}

#[track_caller]
fn assert_no_violations(mut violations: Vec<String>) {
    violations.sort();
    violations.dedup();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn diagram_names_every_entry_of_src() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let paths = checked_entries(&root);
    let mut entries: Vec<_> = paths.iter().map(|path| path.file_stem().unwrap().to_str().unwrap()).collect();
    entries.retain(|name| *name != "lib" && !name.starts_with('.'));
    entries.sort_unstable();
    let mut in_diagram = layers().concat();
    in_diagram.sort_unstable();
    assert_eq!(entries, in_diagram);
}

/// The rule also applies to unit tests.
#[test]
fn modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for source in library_and_cli().0 {
        let path = &source.path;
        let Some(&own) = source.module().first() else { continue };
        let mut imports = source.imports();
        imports.extend(
            paths(&source.code_with_tests).iter().filter_map(|path| Some(path.strip_prefix(&["crate"])?.to_vec())),
        );
        for import in imports.iter().filter(|import| import[0] != own) {
            let imported = import.join("::");
            match layer(import[0]) {
                None => violations.push(format!("{path} imports crate::{imported}; import it from its module")),
                imported_layer if imported_layer < layer(own) => {}
                Some(_) => violations.push(format!("{path} imports {imported}, which is not in a lower layer")),
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn self_contained_modules_import_little() {
    let (library, _) = library_and_cli();
    let mut violations = Vec::new();
    for (name, highest) in SELF_CONTAINED {
        let module: Vec<_> = name.split("::").collect();
        let sources: Vec<_> = library.iter().filter(|source| source.module().starts_with(&module)).collect();
        assert!(!sources.is_empty(), "{name} does not exist");
        for source in sources {
            for import in source.imports() {
                let is_self_contained = SELF_CONTAINED.iter().any(|(other, _)| import.join("::").starts_with(other));
                if !is_self_contained && layer(import[0]) > layer(highest) {
                    violations.push(format!("{} imports {}, which is above {highest}", source.path, import.join("::")));
                }
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn sibling_modules_have_no_import_cycles() {
    let (library, cli) = library_and_cli();
    assert_no_violations([cyclic_imports(&library), cyclic_imports(&cli)].concat());
}

#[test]
fn restricted_names_are_used_only_where_allowed() {
    let mut violations = Vec::new();
    for Source { path, code, .. } in sources() {
        for (name, allowed) in RESTRICTED {
            let is_allowed = allowed.iter().any(|prefix| path.starts_with(prefix))
                || (path.starts_with(CLI) && ALLOWED_IN_CLI.contains(name));
            if contains_word(&code, name) && !is_allowed {
                violations.push(format!("{path} uses `{name}`, which is allowed only in {allowed:?}"));
            }
        }
    }
    assert_no_violations(violations);
}

/// Clients must not use a `Partition` directly, because that works only on the node that leads it.
#[test]
fn clients_use_routes_instead_of_partitions() {
    let mut violations = Vec::new();
    for source in sources() {
        let module = source.module();
        let is_client =
            matches!(module.first(), Some(&("producer" | "consumer" | "lag"))) && !module.contains(&"tests");
        // `PartitionSelector::Partition(..)` is unrelated.
        let code = source.code.replace("Partition(", "");
        for name in ["Partition", "local_partitions"] {
            if is_client && contains_word(&code, name) {
                violations.push(format!("{} uses `{name}`; use a route instead", source.path));
            }
        }
    }
    assert_no_violations(violations);
}

/// A wrapper that relied on a default method would silently lose a guarantee of the storage that it wraps.
#[test]
fn storage_wrappers_forward_every_method() {
    let methods = |item: &str| -> BTreeSet<String> {
        let body = item.split("\n}").next().unwrap();
        body.split("\n    fn ").skip(1).map(|rest| rest.split('(').next().unwrap().to_owned()).collect()
    };
    let definition = include_str!("../src/storage/mod.rs").split("pub trait Storage:").nth(1).unwrap();
    let expected = methods(definition);
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| !source.path.starts_with("storage/")) {
        for implementation in source.code.split("\nimpl Storage for ").skip(1) {
            for name in expected.difference(&methods(implementation)) {
                violations.push(format!("{} does not forward `Storage::{name}`", source.path));
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn every_file_starts_with_module_docs() {
    for source in sources() {
        assert!(source.has_module_docs, "{} does not start with module docs", source.path);
    }
}

#[test]
fn modules_with_a_directory_use_mod_rs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for Source { path, .. } in sources() {
        let directory = path.trim_end_matches(".rs");
        assert!(!root.join(directory).is_dir(), "move {path} to {directory}/mod.rs");
    }
}

#[test]
fn folders_have_few_entries() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    for source in sources() {
        let folder = Path::new(&source.path).parent().unwrap();
        let count = checked_entries(&root.join(folder)).len();
        // The architecture's diagram orders the entries of `src`, and the index of the guide groups its pages.
        if count > MAX_FOLDER_ENTRIES && folder != Path::new("") && folder != Path::new("guide") {
            violations.push(format!("src/{} has {count} entries; group them by subject", folder.display()));
        }
    }
    assert_no_violations(violations);
}

/// Each name of a `*.taffrail` file in the library, with the test that pins its bytes or the fields of its name. A file
/// whose content has no meaning needs no test. `src/protocol/pins.txt` pins the types that these files contain.
const STORED_FILES: &[(&str, Option<&str>)] = &[
    (".removed", None),
    ("aborted", Some("transaction_index_checksums_are_pinned")),
    ("append-times", Some("append_times_are_pinned")),
    ("backup", Some("file_list_is_pinned")),
    ("backup-gaps", Some("gaps_of_a_backup_are_pinned")),
    ("backup-pending", Some("file_list_is_pinned")),
    ("backup-unfinished", None),
    ("clock", Some("clock_checkpoint_is_pinned")),
    ("findings", Some("findings_are_pinned")),
    ("flags", Some("flags_file_is_pinned")),
    ("import", None),
    ("indexed-{end}-{sizes}-{checksum}", Some("index_checkpoint_is_pinned")),
    ("inventory", Some("inventory_is_pinned")),
    ("journal-0", Some("entry_has_documented_layout")),
    ("journal-1", Some("entry_has_documented_layout")),
    ("meta.properties", None),
    ("node", Some("names_and_versions_are_pinned")),
    ("received-snapshot", Some("snapshot_file_and_entry_are_pinned")),
    ("repair", Some("repair_marker_is_pinned")),
    ("reserve", None),
    ("restore", None),
    ("scrub", Some("progress_of_scrubbing_is_pinned")),
    ("snapshot", Some("snapshot_file_and_entry_are_pinned")),
    ("superseded", None),
    ("sync-failed", None),
    ("synced-{offset}", Some("synced_marker_is_pinned")),
    ("timestamps", Some("cached_timestamp_is_pinned")),
    ("upload-{}-{}-{sequence}", Some("sequence_file_is_pinned")),
    ("user-metadata", Some("user_metadata_is_pinned")),
    ("verification", Some("progress_of_verification_is_pinned")),
    ("voter", Some("names_and_versions_are_pinned")),
    ("{STAMP_PREFIX}{:016x}", Some("header_and_stamp_are_pinned")),
    ("{stem}-c{:08x}", Some("tier_file_is_pinned")),
];
/// The names that only builds from before the first release have written.
const RETIRED_FILES: &[&str] = &["catalogue", "corruption", "history", "segments"];

#[test]
fn every_stored_file_is_pinned() {
    let mut names = BTreeSet::new();
    let mut tests = BTreeSet::new();
    for source in library_and_cli().0 {
        tests.extend(source.test_names.iter().cloned());
        if source.module().contains(&"tests") {
            continue;
        }
        for (end, _) in source.code.match_indices(".taffrail\"") {
            let (_, name) = source.code[..end].rsplit_once('"').unwrap();
            if !name.is_empty() && !name.contains(' ') && !RETIRED_FILES.contains(&name) {
                names.insert(name.to_owned());
            }
        }
    }
    let mut violations = Vec::new();
    for (name, test) in STORED_FILES {
        let is_used = names.remove(*name);
        if !is_used {
            violations.push(format!("{name}.taffrail is no longer read, but releases have written it"));
        }
        if let Some(test) = test.filter(|test| !tests.contains(*test)) {
            violations.push(format!("the test `{test}`, which pins {name}.taffrail, is missing"));
        }
    }
    violations.extend(names.iter().map(|name| format!("pin {name}.taffrail in a test, and add it to STORED_FILES")));
    assert_no_violations(violations);
}

#[test]
fn every_object_of_a_bucket_is_pinned() {
    let pins = include_str!("../src/tiering/format/tests.rs");
    let mut violations = Vec::new();
    for source in sources() {
        for rest in source.code.split("\nimpl Encoded for ").skip(1) {
            let (name, _) = rest.split_once(' ').unwrap();
            if !contains_word(pins, name) {
                violations.push(format!("pin {name} in src/tiering/format/tests.rs"));
            }
        }
    }
    assert_no_violations(violations);
}

/// Returns the target of each link definition in a Markdown page, by its label.
fn link_definitions(page: &str) -> BTreeMap<&str, &str> {
    page.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: ")).collect()
}

/// Returns the text between each `open` and the next `close`, outside code blocks.
fn delimited<'a>(page: &'a str, open: &str, close: char) -> Vec<&'a str> {
    let mut found = Vec::new();
    for prose in page.split("```").step_by(2) {
        for rest in prose.split(open).skip(1) {
            found.extend(rest.split(close).next());
        }
    }
    found
}

/// Returns whether a link on the page at `path` leads to a file, and to a heading if it names one.
fn link_target_exists(path: &Path, target: &str) -> bool {
    if target.starts_with("https://") {
        return true;
    }
    let Some((file, anchor)) = target.split_once('#') else { return path.with_file_name(target).exists() };
    let file = if file.is_empty() { path.to_owned() } else { path.with_file_name(file) };
    let Ok(page) = fs::read_to_string(file) else { return false };
    page.lines().filter(|line| line.starts_with('#')).any(|line| {
        let mut heading = line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        heading.retain(|c| is_identifier_char(c) || c == '-');
        heading == anchor
    })
}

/// Returns whether `cargo package` includes the file at `path`, which must exist.
fn is_packaged(path: &Path) -> bool {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).canonicalize().unwrap();
    let path = path.canonicalize().unwrap();
    let list = include_str!("../Cargo.toml").lines().find(|line| line.starts_with("include = ")).unwrap();
    let is_listed = delimited(list, "\"/", '"').iter().any(|entry| path.starts_with(root.join(entry)));
    is_listed && !path.starts_with(root.join("src").join(CLI))
}

/// Rustdoc itself checks the targets in `rustdoc_links.md`.
#[test]
fn links_work_in_a_repository_browser_and_in_rustdoc() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let guide = root.join("src/guide");
    let in_rustdoc = link_definitions(include_str!("../src/guide/rustdoc_links.md"));
    let entries = fs::read_dir(&guide).unwrap().chain(fs::read_dir(guide.join("design")).unwrap());
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.is_file() && !path.ends_with("mod.rs") && !path.ends_with("rustdoc_links.md"));
    paths.extend(["README.md", "CHANGELOG.md", "examples/README.md"].map(|name| root.join(name)));
    paths.extend(["benches/README.md", "benches/peers/README.md"].map(|name| root.join(name)));
    paths.extend([".github/CONTRIBUTING.md", ".github/SECURITY.md"].map(|name| root.join(name)));

    let mut violations = Vec::new();
    for path in paths {
        let name = path.display();
        let page = fs::read_to_string(&path).unwrap();
        let definitions = link_definitions(&page);
        let inline_targets = delimited(&page, "](", ')');
        for target in inline_targets.iter().chain(definitions.values()) {
            if !link_target_exists(&path, target) {
                violations.push(format!("{name}: {target} does not exist"));
                continue;
            }
            let file = target.split('#').next().unwrap();
            let is_other_file = !file.is_empty() && !file.starts_with("https://");
            if is_other_file && is_packaged(&path) && !is_packaged(&path.with_file_name(file)) {
                violations.push(format!("{name}: {target} is not in the package"));
            }
        }
        if !path.starts_with(&guide) {
            continue;
        }
        for target in inline_targets {
            if !target.starts_with('#') && !target.starts_with("https://") {
                violations.push(format!("{name}: use a reference link for {target}"));
            }
        }
        let mut labels = delimited(&page, "][", ']');
        labels.extend(definitions.keys());
        for text in delimited(&page, "[", ']') {
            let has_other_target = page.contains(&format!("[{text}][")) || page.contains(&format!("[{text}]("));
            if text.starts_with('`') && !has_other_target {
                labels.push(text);
            }
        }
        for label in labels {
            if !definitions.contains_key(label) || !in_rustdoc.contains_key(label) {
                violations.push(format!("{name}: define [{label}] at the end of the page and in rustdoc_links.md"));
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn crate_root_exports_few_names() {
    let code = strip_comments_and_tests(include_str!("../src/lib.rs"));
    let statements: Vec<_> = code.split(';').filter_map(|item| Some(item.split_once("pub use ")?.1)).collect();
    assert!(!statements.concat().contains('*'), "the crate root has a glob export");
    let count = statements.into_iter().flat_map(paths).count();
    assert!((1..=MAX_ROOT_EXPORTS).contains(&count), "the crate root exports {count} names");
}

#[test]
fn public_structs_can_gain_fields() {
    let mut violations = Vec::new();
    for source in sources() {
        for item in source.code.split("\n}") {
            let Some((before, declaration)) = item.rsplit_once("\npub struct ") else { continue };
            let Some((header, fields)) = declaration.split_once('\n') else { continue };
            let name = header.split(['<', ' ']).next().unwrap();
            let attributes = before.rsplit(";\n").next().unwrap();
            let has_private_field = fields.lines().any(|line| line.contains(": ") && !line.starts_with("    pub "));
            let can_gain_fields = has_private_field || attributes.contains("#[non_exhaustive]");
            if header.ends_with('{') && !can_gain_fields && !EXHAUSTIVE_STRUCTS.contains(&name) {
                violations.push(format!("{}: mark {name} as #[non_exhaustive]", source.path));
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn public_variants_can_gain_fields() {
    let mut violations = Vec::new();
    // Applications cannot name `OtherError`.
    for source in sources().iter().filter(|source| source.path != "error/other.rs") {
        for item in source.code.split("\n}") {
            let Some((_, declaration)) = item.rsplit_once("\npub enum ") else { continue };
            let lines: Vec<_> = declaration.lines().map(str::trim_start).collect();
            for pair in lines.windows(2) {
                let Some(name) = pair[1].strip_suffix(" {") else { continue };
                if name.chars().all(is_identifier_char) && pair[0] != "#[non_exhaustive]" {
                    violations.push(format!("{}: mark {name} as #[non_exhaustive]", source.path));
                }
            }
        }
    }
    assert_no_violations(violations);
}

/// Returns each `# Errors` section in `text` as one line, with the signature of the item that it documents.
fn errors_sections(text: &str) -> Vec<(String, &str)> {
    let mut sections = Vec::new();
    for rest in text.split("/// # Errors").skip(1) {
        let docs = rest.lines().skip(1).map_while(|line| line.trim_start().strip_prefix("///"));
        let words: Vec<_> = docs.take_while(|line| !line.starts_with(" # ")).flat_map(str::split_whitespace).collect();
        let is_item = |line: &&str| !line.trim_start().starts_with("///") && line.contains("fn ");
        let Some(first_line) = rest.lines().find(is_item) else { continue };
        let item = &rest[rest.find(first_line).unwrap()..];
        sections.push((words.join(" "), item.split(['{', ';']).next().unwrap().trim()));
    }
    sections
}

#[test]
fn errors_sections_name_a_variant_or_a_kind() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    for Source { path, .. } in sources() {
        let text = fs::read_to_string(root.join(&path)).unwrap();
        for (section, signature) in errors_sections(&text) {
            let has_other_error_type = signature.contains("io::Result") || signature.contains(", String>");
            if !signature.starts_with("pub ") || has_other_error_type {
                continue;
            }
            // A link to the kind, as in "a [retriable](ErrorKind::Retriable) error", separates these two words.
            if section.contains("retriable error") || !section.contains('[') {
                violations.push(format!("{path}: link a variant of `Error` or `ErrorKind` for `{signature}`"));
            }
        }
    }
    assert_no_violations(violations);
}

#[test]
fn imports_are_expanded_and_resolved() {
    let source = Source::new("m/a.rs", "use crate::{types::{A, B}, error::E};\npub(super) fn f() { super::b::g() }");
    let imports: Vec<_> = source.imports().iter().map(|path| path.join("::")).collect();
    assert_eq!(imports, ["types::A", "types::B", "error::E", "m::b::g"]);
    assert!(layer("segment") < layer("partition"));
}

#[test]
fn stripping_keeps_code_after_test_items() {
    let text = "#[cfg(test)]\nmod tests;\nuse a; // comment\n#[cfg(test)]\nmod inline {\n    fn f() {}\n}\nuse b;";
    assert_eq!(strip_comments_and_tests(text), "use a;\nuse b;");
}

#[test]
fn cycle_through_a_re_export_is_detected() {
    let files = [("m/mod.rs", "pub use a::A;"), ("m/a.rs", "use crate::m::b::B;"), ("m/b.rs", "use super::A;")];
    let sources = files.map(|(path, text)| Source::new(path, text));
    assert_eq!(cyclic_imports(&sources).len(), 2);
    assert!(cyclic_imports(&sources[..2]).is_empty());
}
