//! Executes the rounds of a plan, and acts as the operator.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use fastrand::Rng;
use taffrail::error::LogDirProblem;
use taffrail::{Error, Log};

use crate::damage::Damage;
use crate::disk::{Blocks, Disk, Files};
use crate::history::History;
use crate::machine::Machine;
use crate::model::Model;
use crate::observers::{Observer, Observers, Report, Subject, View};
use crate::oracle::{Oracle, check_readers_reach_the_end};
use crate::plan::{Incident, Plan, Round, Stop, Workload, one_in};
use crate::{exemptions, space, trace};

/// A log's directory, and what has happened to it.
struct Instance {
    directory: PathBuf,
    model: Model,
    /// The most severe way in which the log has stopped since it was last used.
    stop: Stop,
    /// How the last process stopped, even if it has only recovered the log.
    last_stop: Stop,
    /// The damage that has not been repaired yet.
    damage: Option<Damage>,
}

pub(crate) struct World {
    machine: Machine,
    rng: Rng,
    current: Instance,
    /// The closed copies of the log, on which its further use must have no effect.
    copies: Vec<Instance>,
    /// The files at some time during the last history.
    earlier_files: Files,
    /// Whether the current log has disk space of its own.
    blocks: Blocks,
    events: Vec<String>,
    /// The directory that each observation of a stopped log backs up to.
    backup: PathBuf,
    /// The log that is known to continue the history in `backup`, and how it had stopped before that backup.
    backup_source: Option<(PathBuf, Stop)>,
}

impl World {
    pub(crate) fn new(plan: Plan, disk: Box<dyn Disk>) -> Self {
        trace(format_args!("{plan:?}"));
        let rng = Rng::with_seed(!plan.seed);
        let model = Model::new(&plan);
        let events = vec![format!("{:?}", plan.workload)];
        let machine = Machine::new(plan, disk);
        let current =
            Instance { directory: machine.path("log"), model, stop: Stop::Clean, last_stop: Stop::Clean, damage: None };
        let backup = machine.path("backup");
        Self {
            machine,
            rng,
            current,
            copies: Vec::new(),
            earlier_files: Files::new(),
            blocks: Blocks::Own,
            events,
            backup,
            backup_source: None,
        }
    }

    pub(crate) fn summary(&self) -> String {
        self.events.join("; ")
    }

    pub(crate) fn files(&self) -> Files {
        self.machine.disk.files(&self.current.directory)
    }

    pub(crate) fn run(&mut self) {
        let mut log = self.create();
        let mut first_backup = None;
        for round in self.machine.plan.rounds.clone() {
            if let Some(backup) = &first_backup {
                log.close().unwrap();
                log = self.restore(backup);
            }
            self.use_and_stop(log, round);
            let Some(recovered) = self.recover_from(round.incident) else { return };
            log = recovered;
            if self.machine.plan.workload == Workload::Replays && first_backup.is_none() {
                let backup = self.new_instance("backup");
                log.backup(&backup.directory).unwrap();
                first_backup = Some(backup);
            }
        }
        self.note("expiry");
        space::check_files_expire(&self.machine, log, &self.current.directory);
        while let Some(copy) = self.copies.pop() {
            self.note("back to the copy");
            self.current = copy;
            self.recover_from(Incident::None);
        }
    }

    fn note(&mut self, event: impl Display) {
        trace(format_args!("== {event}"));
        self.events.push(event.to_string());
    }

    fn observers(&self) -> Observers<'_> {
        Observers { machine: &self.machine, directory: &self.current.directory, model: &self.current.model }
    }

    fn oracle(&self) -> Oracle<'_> {
        let Instance { model, stop, damage, .. } = &self.current;
        Oracle { plan: &self.machine.plan, model, stop: *stop, damage: damage.as_ref() }
    }

    fn history<'a>(&'a mut self, log: &'a Log) -> History<'a> {
        History::new(&self.machine, log, &self.current.directory, &mut self.current.model, self.rng.u64(..))
    }

    /// Returns an instance for a directory that is about to become a copy of the current one.
    fn new_instance(&self, prefix: &str) -> Instance {
        let directory = self.machine.new_path(prefix);
        Instance { directory, model: self.current.model.clone(), damage: None, ..self.current }
    }

    fn create(&mut self) -> Log {
        let directory = self.current.directory.clone();
        let mut log = self.machine.create(&directory);
        if let Workload::ShortRuns(limit) = self.machine.plan.workload {
            log.close().unwrap();
            space::check_short_runs(&mut self.machine, &directory, limit, &mut self.rng);
            log = self.machine.open(&directory).unwrap();
        }
        self.configure_topics(&log);
        match self.machine.plan.workload {
            Workload::HugeRecord => self.history(&log).send_huge_record(),
            Workload::HugeMetadata => self.history(&log).create_huge_metadata(),
            _ => {}
        }
        log
    }

    fn configure_topics(&self, log: &Log) {
        for topic in &self.machine.plan.topics {
            if log.list_topics().unwrap().contains(&topic.name) {
                log.set_topic_config(&topic.name, topic.config()).expect("a topic should accept its settings");
            } else {
                log.create_topic(&topic.name, topic.config()).expect("a topic should be created");
            }
        }
        self.machine.pass_time(log, Duration::from_millis(100));
    }

    fn restore(&mut self, backup: &Instance) -> Log {
        self.note("restore");
        self.current = Instance { model: backup.model.clone(), ..self.new_instance("restored") };
        self.machine
            .builder(&backup.directory)
            .open_read_only()
            .unwrap()
            .restore_backup(&self.current.directory)
            .unwrap();
        self.open().0.unwrap()
    }

    fn use_and_stop(&mut self, log: Log, round: Round) {
        self.note("use");
        let Self { machine, current, rng, .. } = self;
        let mut history = History::new(machine, &log, &current.directory, &mut current.model, round.history_seed);
        history.take_steps(6);
        if round.incident == Incident::DamagedFile {
            self.earlier_files = machine.disk.files(&current.directory);
        }
        history.take_steps(6);
        if round.incident == Incident::UndoneDamage && !one_in(rng, 4) {
            history.wait_for_checkpoint();
        }
        if round.stop != Stop::Clean {
            machine.process.stop_soon(rng);
            history.take_steps(4);
            let may_stop_while_closing = one_in(rng, 3);
            if !may_stop_while_closing {
                machine.process.stop();
            }
        }
        drop(history);
        if machine.plan.is_cluster() {
            // Let the high watermark pass the records that only the leader has acknowledged.
            machine.pass_time(&log, Duration::from_millis(100));
        }
        let closed = log.close();
        assert!(closed.is_ok() || machine.process.has_stopped(), "the log does not close: {closed:?}");
        self.note(format_args!("{:?}", round.stop));
        self.current.stop = round.stop;
        self.restart(round.stop);
    }

    fn restart(&mut self, stop: Stop) {
        self.machine.restart(stop, &mut self.rng);
        self.current.model.record_stop(stop);
        self.current.last_stop = stop;
        if stop == Stop::PowerLoss && matches!(self.backup_source, Some((_, Stop::Kill))) {
            // The backup may have records that the log had not synced.
            self.backup_source = None;
        }
    }

    /// Lets `incident` happen to the stopped log, and checks all observers. Returns the log once it is usable again, or
    /// `None` if that would take another replica.
    fn recover_from(&mut self, incident: Incident) -> Option<Log> {
        match incident {
            Incident::None | Incident::FullDisk => {}
            Incident::DamagedFile => {
                let damage =
                    Damage::inflict(&self.machine, &self.current.directory, &self.earlier_files, &mut self.rng);
                self.note(&damage);
                self.current.damage = Some(damage);
                self.backup_source = None;
            }
            Incident::DamagedBatch => self.damage_batch(),
            Incident::UndoneDamage => self.open_with_passing_damage(),
            Incident::Copy => self.use_copy(Incident::None),
            Incident::CopyAndFullDisk => self.use_copy(Incident::FullDisk),
        }
        if crate::support::counts::repeats_one_seed() {
            for (path, bytes) in self.files() {
                trace(format_args!("  file {}: {} bytes", path.display(), bytes.len()));
            }
        }
        if one_in(&mut self.rng, 5) {
            self.interrupt_recovery();
        }
        let stopped_views = self.observe_stopped();
        let needs_repair = stopped_views[0].reports.iter().any(|report| report.subject != Subject::UnreplayedJournal);
        if needs_repair && one_in(&mut self.rng, 3) {
            if !self.machine.plan.is_cluster() {
                return Some(self.repair(Vec::new()));
            }
            // This gives up no records of a node, so the next open must still report any loss.
            self.note("repair");
            self.observers().repair().unwrap_or_else(|error| panic!("the repair fails: {error}"));
        }
        if matches!(incident, Incident::FullDisk | Incident::CopyAndFullDisk) {
            self.fill_disk();
        }
        let (log, view) = self.open();
        for stopped in &stopped_views {
            self.oracle().check_agreement(stopped, &view);
        }
        if self.current.damage.is_some() {
            return self.remedy(log, view);
        }
        let log = log.unwrap();
        self.current.model.record_view(&view);
        if self.machine.is_full() {
            if self.blocks == Blocks::Own {
                space::check_runbook(&self.machine, &log, &mut self.current.model);
            }
            self.machine.free_disk();
            self.machine.pass_time(&log, Duration::from_secs(2));
        }
        Some(log)
    }

    fn damage_batch(&mut self) {
        let Some(damage) = Damage::inflict_on_batch(&self.machine, &self.current.directory, &mut self.rng) else {
            return;
        };
        self.note(&damage);
        self.current.damage = Some(damage);
        self.backup_source = None;
    }

    /// Damages a batch, lets a process open the log, and undoes the damage. The oracle then allows for no damage.
    fn open_with_passing_damage(&mut self) {
        let directory = self.current.directory.clone();
        let Some(damage) = Damage::inflict_on_batch(&self.machine, &directory, &mut self.rng) else { return };
        self.note(&damage);
        if one_in(&mut self.rng, 3) && damage.allows_full_replay() {
            self.note("without snapshots and indexes");
            for path in damage.optional_files() {
                self.machine.disk.remove(&directory.join(path));
            }
        }
        self.current.damage = Some(damage);
        self.backup_source = None;
        if one_in(&mut self.rng, 4) {
            self.interrupt_recovery();
        } else {
            let (log, _) = self.open();
            self.stop_idle(log);
        }
        if self.current.damage.as_ref().unwrap().undo(&self.machine, &directory) {
            self.note("undo");
            self.current.damage = None;
            // The other observers repeat the stored findings until the log has been opened.
            let (log, view) = self.open();
            check_readers_reach_the_end(&view);
            self.stop_idle(log);
        }
    }

    fn stop_idle(&mut self, log: Option<Log>) {
        let is_killed = self.rng.bool();
        self.note(if is_killed { "kill" } else { "close" });
        if is_killed {
            self.machine.process.stop();
        }
        drop(log);
        // A damaged log may fail to close cleanly.
        self.current.stop = self.current.stop.max(Stop::Kill);
        self.restart(Stop::Kill);
    }

    fn fill_disk(&mut self) {
        self.note("full disk");
        self.machine.fill_disk();
        let may_need_room = match self.blocks {
            Blocks::Own => false,
            // Recovery has to change shared blocks.
            Blocks::HardLinks | Blocks::Reflinks => self.current.stop != Stop::Clean,
            // The journal has to be replayed, and the copy has turned the reserve into a hole.
            Blocks::Sparse => self.current.stop == Stop::PowerLoss,
        };
        if may_need_room && let Some(error) = self.open_error() {
            assert!(error.is_disk_full(), "a copy does not open: {error}");
            self.machine.free_disk();
        }
    }

    /// Returns the reason why the log or one of its topics cannot be opened.
    fn open_error(&self) -> Option<Error> {
        match self.machine.open(&self.current.directory) {
            Ok(log) => log.list_topics().unwrap().iter().find_map(|topic| log.partition((topic.as_str(), 0)).err()),
            Err(error) => Some(error),
        }
    }

    fn use_copy(&mut self, incident: Incident) {
        let copy = self.new_instance("copy");
        let (method, blocks) = self.machine.disk.copy(&self.current.directory, &copy.directory, &mut self.rng);
        self.note(format_args!("copy with {method}"));
        // Unlike a hard link, a reflink is invisible to the log, and stays until its blocks are overwritten.
        let has_reflinks = self.blocks == Blocks::Reflinks || blocks == Blocks::Reflinks;
        self.blocks = blocks;
        let mut original = std::mem::replace(&mut self.current, copy);
        let boot = self.machine.boot();
        let log = self.recover_from(incident).unwrap();
        let round = Round { history_seed: self.rng.u64(..), stop: Stop::Clean, incident: Incident::None };
        self.use_and_stop(log, round);
        if self.machine.boot() != boot {
            original.stop = Stop::PowerLoss;
            original.last_stop = Stop::PowerLoss;
            original.model.record_stop(Stop::PowerLoss);
        }
        let copy = std::mem::replace(&mut self.current, original);
        self.copies.push(copy);
        self.blocks = if has_reflinks { Blocks::Reflinks } else { Blocks::Own };
        self.note("back to the original");
    }

    fn interrupt_recovery(&mut self) {
        // A power loss after the damage could explain it.
        let stop = if self.current.damage.is_some() || self.rng.bool() { Stop::Kill } else { Stop::PowerLoss };
        self.note(format_args!("{stop:?} during recovery"));
        self.machine.process.stop_soon(&mut self.rng);
        let log = self.machine.open(&self.current.directory);
        self.machine.process.stop();
        drop(log);
        self.current.stop = self.current.stop.max(stop);
        self.restart(stop);
    }

    /// Updates the backup. If that has another history, starts a new one, as the error advises.
    fn back_up(&mut self) -> View {
        let mut view = self.observers().back_up(&self.backup);
        let refusal = LogDirProblem::OtherHistory.to_string();
        if view.reports.iter().any(|report| report.text.contains(&refusal)) {
            let is_own = self.backup_source.as_ref().is_some_and(|(source, _)| *source == self.current.directory);
            assert!(!is_own, "the log cannot update its own backup: {:?}", view.reports);
            self.backup = self.machine.new_path("backup");
            view = self.observers().back_up(&self.backup);
        }
        if view.reports.is_empty() && self.current.damage.is_none() {
            self.backup_source = Some((self.current.directory.clone(), self.current.last_stop));
        }
        view
    }

    /// Checks the observers that change nothing, and returns their views. The verifier's comes first.
    fn observe_stopped(&mut self) -> Vec<View> {
        let backup = self.back_up();
        let observers = self.observers();
        let mut views = vec![observers.verify(), observers.read_only(), backup];
        // A node can be exported only after a clean shutdown.
        if !self.machine.plan.is_cluster() || self.current.stop == Stop::Clean {
            views.push(observers.export());
        }
        for view in &views {
            self.oracle().check(view);
        }
        views
    }

    fn open(&mut self) -> (Option<Log>, View) {
        self.note("open");
        let log = self.machine.open(&self.current.directory);
        let mut view = match &log {
            Ok(log) => self.observers().read_open(log),
            Err(error) => View::of_failure(Observer::Open, error),
        };
        if let (Ok(log), Some(damage)) = (&log, &self.current.damage) {
            view.add_unclean_election(log, damage.directory());
        }
        self.oracle().check(&view);
        if self.current.damage.is_none() {
            self.oracle().check(&self.observers().verify());
        }
        (log.ok(), view)
    }

    /// Follows the runbook for a damaged log: accepts the losses while it is open, or closes and repairs it.
    fn remedy(&mut self, log: Option<Log>, view: View) -> Option<Log> {
        let mut reports = view.reports;
        if self.machine.plan.is_cluster() && !(reports.is_empty() && self.observers().verify().reports.is_empty()) {
            return None;
        }
        let Some(mut log) = log else { return Some(self.repair(Vec::new())) };
        if !reports.is_empty() && self.rng.bool() {
            self.note("acknowledge");
            for (name, _) in log.recovery_problems() {
                log.partition(name).unwrap().acknowledge_corruption().expect("a loss should be accepted");
            }
        }
        if self.observers().verify().reports.is_empty() {
            // Both describe the last time that the log was opened.
            let has_ignored_files = log.recovery_problems().iter().any(|(_, report)| !report.ignored_files.is_empty());
            if has_ignored_files || !log.group_load_errors().is_empty() {
                log.close().unwrap();
                log = self.machine.open(&self.current.directory).unwrap();
            }
            let damaged = self.current.damage.iter().map(|damage| damage.path.display().to_string());
            let indexes = damaged.filter(|path| path.ends_with(".index") || path.ends_with(".timeindex"));
            self.current.model.damaged_indexes.extend(indexes);
            return Some(self.resume(log, reports));
        }
        reports.retain(|report| report.subject != Subject::Log);
        drop(log);
        Some(self.repair(reports))
    }

    /// Repairs the closed log and opens it. The operator has already seen `reports`.
    fn repair(&mut self, mut reports: Vec<Report>) -> Log {
        self.note("repair");
        let repair = self.observers().repair().unwrap_or_else(|error| panic!("the repair fails: {error}"));
        assert!(repair.remaining.is_empty(), "the repair leaves {}", repair.remaining[0]);
        reports.extend(repair.repaired.iter().map(Report::of_problem));
        reports.retain(|report| report.subject != Subject::UnreplayedJournal);
        let log = self.machine.open(&self.current.directory);
        let log = log.unwrap_or_else(|error| panic!("the repaired log does not open: {error}"));
        self.resume(log, reports)
    }

    /// Checks that the log is healthy again, and has lost only what `reports` announced.
    fn resume(&mut self, mut log: Log, reports: Vec<Report>) -> Log {
        let mut view = self.observers().read_open(&log);
        let remaining = [view.reports, self.observers().verify().reports].concat();
        assert!(remaining.is_empty(), "a problem remains: {}", remaining[0].text);
        view.reports = reports;
        self.oracle().check(&view);
        self.oracle().check_loss_is_confined(&view);
        let has_loss = view.reports.iter().any(|report| report.subject != Subject::DerivedFile);
        let oracle = self.oracle();
        let may_lack_marker = view.partitions.keys().any(|name| exemptions::may_lose_unsynced_marker(&oracle, name));
        if has_loss || may_lack_marker || exemptions::may_lose_outcome(&oracle) {
            self.current.model.record_accepted_loss(&view);
        }
        if view.warns_of(&Subject::Log) {
            // As in the runbook, the settings are restored before the application starts.
            self.configure_topics(&log);
            log.close().unwrap();
            log = self.machine.open(&self.current.directory).unwrap();
        }
        self.current.model.record_view(&view);
        self.current.damage = None;
        self.machine.bad_blocks.clear();
        log
    }
}
