//! Writes the archives of a release, which `tests/data/releases/README.md` describes.
//!
//! `archive_writer DIR` creates `DIR`, with a directory for each archive and the file `expected.json`. `.ci/archive`
//! runs this program, and compresses what it has written.
//!
//! Each history runs in virtual time on simulated disks. It compares the log with the writes that were acknowledged,
//! and copies the files. Before it returns the copy, it opens that copy on another simulated machine, and checks it.

mod contents;
mod files;
mod histories;
mod nodes;
mod standalone;
mod workload;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs};

use crate::contents::Expected;
use crate::files::Files;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const CLUSTER_ID: &str = "shop";

/// The files that a history has left, and what a later release must find in them.
struct Archive {
    name: &'static str,
    /// The top-level directories, by name.
    directories: BTreeMap<String, Files>,
    expected: Expected,
}

fn main() -> ExitCode {
    let arguments: Vec<PathBuf> = env::args_os().skip(1).map(PathBuf::from).collect();
    let [output] = arguments.as_slice() else {
        eprintln!("usage: archive_writer DIR");
        return ExitCode::from(2);
    };
    match write_archives(output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failed to write the archives to {}: {error}", output.display());
            ExitCode::FAILURE
        }
    }
}

fn write_archives(output: &Path) -> Result {
    fs::create_dir(output)?;
    let mut expected = BTreeMap::new();
    for (name, history) in histories::ALL {
        let archives = history().map_err(|error| format!("history {name}: {error}"))?;
        for archive in archives {
            for (directory, files) in &archive.directories {
                files.write_to_disk(&output.join(archive.name).join(directory))?;
            }
            println!("wrote and checked {}", archive.name);
            expected.insert(archive.name, archive.expected);
        }
    }
    fs::write(output.join("expected.json"), serde_json::to_vec(&expected)?)?;
    Ok(())
}
