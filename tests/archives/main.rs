//! What a release has stored must open whole in every later version.
//!
//! `tests/data/releases` has a folder of archives for each release. These tests list the folders, and derive from the
//! directories in an archive how to open it, so the archives of a new release need no code.
//!
//! Everything but a bucket is loaded into a `MemoryStorage`, and runs in virtual time from the time of writing. A
//! cluster with several voters uses Raft if the feature `raft` is enabled, and otherwise `InProcessVoters`.
//!
//! `ARCHIVE=89bd558e/grown` selects the archives whose names contain that text.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/counts.rs"]
mod counts;

mod archive;
mod boot;
mod cluster;
mod contents;
mod ensured_topics;
mod other_formats;
mod partition;
mod rows;
mod standalone;
mod subject;
mod tools;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::{env, thread};

use archive::Archive;
use boot::Boot;
use subject::{Kind, Subject};

#[test]
fn every_archive_opens_whole_and_accepts_writes() {
    for_each_subject(&|archive, kind| {
        // The nodes of a cluster are usually upgraded without a reboot, and may then report no possible loss.
        let boot = if kind == Kind::Cluster { Boot::Same } else { Boot::Later };
        let mut subject = kind.load(archive, boot);
        let failures = [catch_failure(&mut || subject.run_tools()), catch_failure(&mut || upgrade(&mut *subject))];
        let failures: Vec<_> = failures.into_iter().flatten().collect();
        assert!(failures.is_empty(), "{}", failures.join("; "));
    });
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn every_archive_restarts_from_a_new_metadata_snapshot() {
    for_each_subject(&|archive, kind| {
        let boots: &[Boot] = if kind == Kind::Cluster { &[Boot::Same, Boot::Later] } else { &[Boot::Later] };
        for &boot in boots {
            println!("{}: {boot:?} boot", archive.name);
            let mut subject = kind.load(archive, boot);
            upgrade(&mut *subject);
            subject.write_metadata_snapshot();
            subject.run_tools();
            subject.open();
            subject.check();
            subject.check_followers();
            subject.close();
        }
    });
}

/// An operation that changes nothing is not tried, because a power loss there leaves the same disk as at the next one.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn power_loss_in_the_first_open_leaves_an_archive_that_opens_whole() {
    let stride = usize::try_from(counts::ARCHIVE_CRASH_STRIDE.get()).unwrap();
    for_each_subject(&|archive, kind| {
        let boot = if kind == Kind::Cluster { Boot::Same } else { Boot::Later };
        let mut subject = kind.load(archive, boot);
        let disks = subject.disks();
        for disk in &disks {
            disk.record_history();
        }
        subject.open();
        let mut points = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let changes = disk.history().into_iter().filter(|operation| operation.kind.is_mutating());
            points.extend(changes.map(|operation| (index, operation)));
        }

        // Archives resemble each other, so each one starts its sample at another point.
        let seed = archive.name.bytes().map(u64::from).fold(counts::first_seed(), u64::wrapping_add);
        let first = usize::try_from(seed).unwrap() % stride.min(points.len());
        let mut failures = Vec::new();
        for (index, operation) in points.iter().skip(first).step_by(stride) {
            let failure = catch_failure(&mut || {
                let mut subject = kind.load(archive, boot);
                subject.disks()[*index].kill_at(operation.number);
                subject.open_until_killed(*index);
                subject.reboot(*index, seed.wrapping_add(operation.number));
                subject.open();
                subject.check();
                subject.check_followers();
                subject.write_more();
            });
            failures.extend(failure.map(|message| format!("power loss on disk {index} at {operation}: {message}")));
        }
        let tried = (points.len() - first).div_ceil(stride);
        println!("{} ({kind:?}): tried {tried} of {} operations", archive.name, points.len());
        assert!(failures.is_empty(), "{} of {tried} power losses fail; first: {}", failures.len(), failures[0]);
    });
}

/// Opens the subject for the first time, writes to it, and opens it again.
fn upgrade(subject: &mut dyn Subject) {
    subject.open();
    subject.check();
    subject.write_more();
    subject.close();
    subject.open();
    subject.check();
    subject.close();
}

/// Runs `test` on each subject of each archive, and then reports all that have failed.
fn for_each_subject(test: &(dyn Fn(&Archive, Kind) + Sync)) {
    let (archives, failures) = archive::list();
    let selection = env::var("ARCHIVE").unwrap_or_default();
    let archives: Vec<_> = archives.iter().filter(|archive| archive.name.contains(&selection)).collect();
    assert!(!archives.is_empty(), "the name of no archive contains {selection:?}");

    let pending = Mutex::new(archives);
    let failures = Mutex::new(failures.clone());
    let run = |name: &str, step: &mut dyn FnMut()| {
        let failure = catch_failure(step);
        failures.lock().unwrap().extend(failure.map(|message| format!("{name}: {message}")));
    };
    let work = || {
        loop {
            let Some(packed) = pending.lock().unwrap().pop() else { return };
            run(&packed.name, &mut || {
                let archive = packed.unpack();
                for kind in Kind::all_in(&archive) {
                    run(&format!("{} ({kind:?})", archive.name), &mut || test(&archive, kind));
                }
            });
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get() {
            scope.spawn(work);
        }
    });

    let mut failures = failures.into_inner().unwrap();
    failures.sort();
    assert!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
}

/// Returns the message with which `step` panics, if it does.
fn catch_failure(step: &mut dyn FnMut()) -> Option<String> {
    let payload = catch_unwind(AssertUnwindSafe(step)).err()?;
    let message = payload.downcast_ref::<String>().map(String::as_str).or(payload.downcast_ref::<&str>().copied());
    Some(message.unwrap_or("a panic without a message").to_owned())
}
