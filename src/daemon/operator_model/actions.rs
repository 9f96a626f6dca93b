//! The operator's actions, and the checks that follow each of them.
//!
//! The model runs several folders of one volume against a shared set of backends. Each step draws a
//! weighted action, such as a write, a takeover or the rollback of a backend. It then checks two
//! invariants: no acknowledged file is deleted from its last backend, and whenever a status is
//! `ok`, a recovery from a reachable backend returns the acknowledged files.
//!
//! A *folder* is one machine's local state of the volume.
//!
//! Folders, backends and files are identified by numbers. Each action returns a description of what
//! it did, for the trace that a failure prints.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnfs_admin::backend::{drain, membership};
use cairnfs_admin::status::report::status_json;
use cairnfs_admin::{conflict, gc};
use cairnfs_base::content::Profile;
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::error::{ErrorCode, Failure, Result};
use cairnfs_volume::backend::connect::parse_backends;
use cairnfs_volume::config::{Config, LocalChange};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::backend::migration::DrainBackend;
use cairnfs_volume::protocol::operations::conflict::{CompareConflict, Difference};
use cairnfs_volume::protocol::operations::gc::{CollectGarbage, GcPass};
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{CreateOptions, RecoverOptions, Volume, VolumeMode};

use super::ledger::Ledger;
use super::site::{self, BACKENDS, Site};

/// With `on_degraded=fail`, an `fsync` succeeds only if a backend has the file and its name.
const POLICIES: [&str; 2] = [
    "min=2,target=2,max=2,level=QUORUM,wait_on=fsync,on_degraded=fail",
    "min=2,target=3,max=3,level=QUORUM,wait_on=fsync,on_degraded=fail",
];
const MAX_FOLDERS: usize = 3;
const REPAIR_DEADLINE: Duration = Duration::from_millis(500);

type Action = fn(&mut Model, usize) -> String;

/// Each action with its weight. The argument is a folder's index.
const ACTIONS: [(u32, Action); 17] = [
    (16, Model::write),
    (3, Model::remove),
    (8, Model::collect_garbage),
    (5, Model::mount),
    (4, Model::take_over),
    (4, Model::unmount),
    (3, Model::kill),
    (3, Model::recover),
    (4, Model::restore_folder),
    (2, Model::back_up_backend),
    (4, Model::roll_back_backend),
    (2, Model::add_alias),
    (3, Model::toggle_access),
    (3, Model::partition),
    (3, Model::reconnect),
    (3, Model::drain),
    (4, Model::resolve_conflict),
];

/// A volume folder, as if on a machine of its own.
struct Folder {
    dir: PathBuf,
    volume: Option<Volume>,
    /// Whether the backends are unchanged since this folder last probed them.
    has_probed: bool,
    /// Whether another folder has taken ownership of every backend since this one was mounted.
    is_replaced: bool,
}

impl Folder {
    fn new(dir: PathBuf) -> Self {
        Self { dir, volume: None, has_probed: false, is_replaced: false }
    }

    /// Stops the volume without closing it, as a crash would.
    fn kill(&mut self) {
        if let Some(volume) = self.volume.take() {
            volume.vfs.abandon();
            volume.stop();
        }
    }
}

/// A copy of a backend's directory.
#[derive(Clone)]
struct BackendBackup {
    dir: PathBuf,
    /// The step at which the copy was made.
    step: usize,
}

/// The state of one randomised run.
pub struct Model {
    /// Declared first, so that the volumes are dropped before the site deletes their directories.
    folders: Vec<Folder>,
    site: Site,
    random: fastrand::Rng,
    ledger: Ledger,
    folder_backups: Vec<PathBuf>,
    /// The last backup of each backend.
    backend_backups: BTreeMap<usize, BackendBackup>,
    /// The number of attempted writes, which is also the name of the newest file.
    write_count: u64,
    recoveries_checked: u64,
    trace: Vec<String>,
    /// An invariant violation detected during an action.
    violation: Option<String>,
}

impl Model {
    /// Creates a model with one mounted volume that holds a file, and a backup of everything.
    pub fn new(seed: u64, is_encrypted: bool) -> Self {
        let mut site = Site::new(is_encrypted);
        let mut random = fastrand::Rng::with_seed(seed);
        let options = CreateOptions {
            backends: (0..BACKENDS).map(|backend| site.url(backend)).collect(),
            policy: random.choice(POLICIES).unwrap().parse().unwrap(),
            profile: Profile::UNIXFS_V1_2025,
            local: LocalChange::default(),
        };

        let dir = site.new_volume_folder();
        Volume::create(&dir, &options).unwrap();
        let settings = std::fs::read_to_string(Config::path(&dir)).unwrap();
        let settings = settings.replace("level_deadline_s = 60", "level_deadline_s = 2");
        std::fs::write(Config::path(&dir), settings).unwrap();

        let mut model = Self {
            folders: vec![Folder::new(dir)],
            site,
            random,
            ledger: Ledger::default(),
            folder_backups: Vec::new(),
            backend_backups: BTreeMap::new(),
            write_count: 0,
            recoveries_checked: 0,
            trace: Vec::new(),
            violation: None,
        };
        for action in [Self::mount, Self::write, Self::unmount, Self::mount] {
            action(&mut model, 0);
        }

        for backend in 0..BACKENDS {
            let backup = model.site.back_up(&model.site.location(backend));
            model.backend_backups.insert(backend, BackendBackup { dir: backup, step: 0 });
        }
        model
    }

    pub fn trace(&self) -> String {
        self.trace.join("\n")
    }

    /// Returns the number of recoveries checked.
    pub fn recoveries_checked(&self) -> u64 {
        self.recoveries_checked
    }

    /// Performs one random action. The error describes the invariant that it violated.
    pub fn step(&mut self) -> Result<(), String> {
        let action = self.choose_action();
        let folder = self.random.usize(..self.folders.len());

        let start = Instant::now();
        let outcome = action(self, folder);
        let step = self.trace.len();
        let elapsed = start.elapsed();
        self.trace.push(format!("{step:2}. folder {folder}: {outcome} ({elapsed:.0?})"));
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }

        for folder in 0..self.folders.len() {
            // Probe only sometimes, so that the next action may run on a mount with stale
            // knowledge.
            if self.random.bool() {
                self.probe(folder);
            }
        }

        if let Some(file) = self.ledger.protected().find(|file| !self.site.has_bytes_of(*file)) {
            return Err(format!("acknowledged file {file} was deleted from its last backend"));
        }
        (0..self.folders.len()).try_for_each(|folder| self.check_status(folder))
    }

    /// Draws an action with a probability proportional to its weight.
    fn choose_action(&mut self) -> Action {
        let total_weight: u32 = ACTIONS.iter().map(|(weight, _)| weight).sum();
        let mut point = self.random.u32(..total_weight);
        for (weight, action) in ACTIONS {
            if point < weight {
                return action;
            }
            point -= weight;
        }
        unreachable!("the point is below the total weight")
    }

    /// Runs the work that a mount's timers would do within one probe interval.
    fn probe(&mut self, folder: usize) {
        let Some(volume) = &self.folders[folder].volume else { return };
        volume.replicator.refresh_space_usage();
        volume.replicator.probe_unreachable();
        volume.checkpointer.reconcile_all(Duration::from_secs(10));
        volume.replicator.rescan_all();
        await_repairs(volume);
        self.folders[folder].has_probed = true;
    }

    /// Checks that a recovery returns the acknowledged files if the folder's status is `ok`. Skips
    /// a folder that is unmounted, or has not probed the backends since they changed.
    fn check_status(&mut self, folder: usize) -> Result<(), String> {
        let Folder { volume: Some(volume), has_probed: true, .. } = &self.folders[folder] else {
            return Ok(());
        };
        let status = status_json(volume);
        let tree = site::tree(volume);

        let mut sources = Vec::new();
        for backend in (0..BACKENDS).filter(|backend| !self.site.revoked.contains(backend)) {
            let rows = status["safety"]["backends"].as_array().unwrap();
            let id = format!("b{backend}");
            if rows.iter().any(|row| row["id"] == id && row["checkpoint"] == true) {
                self.ledger.record_checkpoint(&tree, backend, self.trace.len());
            }
            sources.push(backend);
        }

        let line =
            format!("    folder {folder} has {tree:?}: {:.70}", status["summary"].to_string());
        if let Some(last) = self.trace.last_mut() {
            last.extend(["\n", &line]);
        }

        if status["state"] != "ok" {
            return Ok(());
        }

        let mut expected: BTreeSet<u64> =
            tree.into_iter().filter(|file| self.ledger.is_acknowledged(*file)).collect();
        if self.site.revoked.is_empty() {
            expected.extend(self.ledger.protected());
        }

        let violation =
            |problem: String| format!("the status of folder {folder} is ok, but {problem}");
        let source = self
            .random
            .choice(sources)
            .ok_or_else(|| violation("no backend is reachable".into()))?;
        self.check_recovery(source, &expected).map_err(violation)?;
        self.ledger.confirm(&expected);
        Ok(())
    }

    /// Recovers a new folder from the backend `source`, and reads the `expected` files from it.
    fn check_recovery(&mut self, source: usize, expected: &BTreeSet<u64>) -> Result<(), String> {
        self.recoveries_checked += 1;
        let failed = |failure: Failure| format!("a recovery from b{source} fails: {failure}");
        let dir = self.recover_from(source).map_err(|error| failed(error.into()))?;
        let mode = VolumeMode { read_only: true, ..VolumeMode::default() };
        let volume = Volume::open(&dir, &mode).map_err(failed)?;

        let read = |file: &u64| (*file, site::reads_back(&volume, *file));
        let first_lost = expected.iter().map(read).find(|(_, read)| !matches!(read, Ok(true)));
        volume.close().map_err(failed)?;
        std::fs::remove_dir_all(dir).unwrap_or_else(|error| eprintln!("a drill's folder: {error}"));

        match first_lost {
            Some((file, read)) => {
                Err(format!("a recovery from b{source} lacks file {file}: {read:?}"))
            }
            None => Ok(()),
        }
    }

    fn recover_from(&mut self, backend: usize) -> Result<PathBuf> {
        let dir = self.site.new_volume_folder();
        let from = self.site.url(backend);
        let options = RecoverOptions { from, volume_id: None, local: LocalChange::default() };
        match Volume::recover(&dir, &options) {
            // The volume was created with gaps. The caller checks the files that must be there.
            Err(failure)
                if matches!(failure.code, ErrorCode::Degraded | ErrorCode::Damaged)
                    && Identity::exists(&dir) =>
            {
                Ok(dir)
            }
            recovered => Ok(recovered.map(|_| dir)?),
        }
    }

    fn invalidate_probes(&mut self) {
        self.folders.iter_mut().for_each(|folder| folder.has_probed = false);
    }

    /// Mounts a folder unless it is mounted. A mount that reaches every backend replaces the
    /// other folders as the owner.
    fn start(&mut self, folder: usize, intent: Intent) -> String {
        if self.folders[folder].volume.is_some() {
            return "is mounted".into();
        }

        let options = StartOptions::new(intent);
        match Volume::start(&self.folders[folder].dir, &VolumeMode::default(), &options) {
            Ok(volume) => {
                self.invalidate_probes();
                for other in &mut self.folders {
                    other.is_replaced |= self.site.revoked.is_empty();
                }
                self.folders[folder].volume = Some(volume);
                self.folders[folder].is_replaced = false;
                format!("mounted ({intent:?})")
            }
            Err(failure) if failure.code == ErrorCode::Busy => "mount refused".into(),
            Err(failure) => panic!("cannot mount: {failure}\n{}", self.trace()),
        }
    }

    fn mount(&mut self, folder: usize) -> String {
        self.start(folder, Intent::Own)
    }

    fn take_over(&mut self, folder: usize) -> String {
        self.start(folder, Intent::TakeOver)
    }

    /// Runs `action` on a folder, mounting it first if possible. A fenced folder may be remounted.
    fn with_volume(
        &mut self,
        folder: usize,
        action: impl FnOnce(&Volume, &mut Ledger, &mut fastrand::Rng) -> String,
    ) -> String {
        let volume = self.folders[folder].volume.as_ref();
        if volume.is_some_and(|volume| volume.registry.is_fenced()) && self.random.bool() {
            self.unmount(folder);
        }
        let mount_outcome =
            if self.random.u8(..3) == 0 { self.take_over(folder) } else { self.mount(folder) };
        let Some(volume) = &self.folders[folder].volume else { return mount_outcome };
        format!("{mount_outcome}; {}", action(volume, &mut self.ledger, &mut self.random))
    }

    fn write(&mut self, folder: usize) -> String {
        self.write_count += 1;
        let file = self.write_count;
        let outcome = self.with_volume(folder, |volume, ledger, random| {
            let result = site::write(volume, file);
            if result.is_ok() {
                ledger.acknowledge(file);
            }
            if random.bool() {
                await_repairs(volume);
            }
            format!("write {file}: {result:?}")
        });

        if self.folders[folder].is_replaced && self.ledger.is_acknowledged(file) {
            self.violation = Some(format!("a replaced owner acknowledged file {file}"));
        }
        outcome
    }

    fn remove(&mut self, folder: usize) -> String {
        self.with_volume(folder, |volume, ledger, random| {
            let Some(file) = random.choice(site::tree(volume)) else { return "is empty".into() };
            ledger.discard(file);
            format!("remove {file}: {:?}", site::remove(volume, file))
        })
    }

    fn collect_garbage(&mut self, folder: usize) -> String {
        self.with_volume(folder, |volume, _, _| {
            let request = CollectGarbage {
                id: None,
                run: true,
                no_grace: true,
                abandon_whole: false,
                auth: None,
            };

            let report = gc::gc(volume, &request, &mut |_| {}).unwrap();
            let deleted_blocks = |pass: &GcPass| match pass {
                GcPass::Failed { .. } => None,
                GcPass::Local(local) => Some(local.deleted_blocks),
                GcPass::Backend { collected, .. } => Some(collected.deleted_blocks),
            };
            let deleted: Vec<_> = report.locations.iter().map(deleted_blocks).collect();
            format!("gc deletes {deleted:?}")
        })
    }

    /// Stops the drain of a backend if one is draining, and otherwise starts one.
    fn drain(&mut self, folder: usize) -> String {
        self.with_volume(folder, |volume, _, random| {
            let statuses = volume.registry.statuses();
            let draining = statuses.iter().find(|status| status.draining);
            let backend = draining.or(random.choice(&statuses)).unwrap();
            let stop = backend.draining;
            let request = DrainBackend { id: backend.id.to_string(), stop, wait: false };

            let client = 0;
            drain::set_draining(volume, &request, client, &mut |_| {}).unwrap();
            volume.replicator.rescan_all();
            await_repairs(volume);
            format!("drain {}, stop: {stop}", backend.id)
        })
    }

    /// Unmounts a folder and backs it up. A folder that is not mounted is mounted instead.
    fn unmount(&mut self, folder: usize) -> String {
        let Some(volume) = self.folders[folder].volume.take() else { return self.mount(folder) };
        let closed = volume.close().map_err(|failure| failure.message);
        let backup = self.site.back_up(&self.folders[folder].dir);
        self.folder_backups.push(backup);
        format!("unmounted and backed up: {closed:?}")
    }

    fn kill(&mut self, folder: usize) -> String {
        let outcome = self.write(folder);
        self.folders[folder].kill();
        format!("{outcome}; killed")
    }

    /// Adds a folder; if there are too many, it replaces `folder`, whose machine is lost.
    fn add_folder(&mut self, folder: usize, dir: &Path) -> String {
        let new_folder = Folder::new(dir.to_owned());
        let index = if self.folders.len() < MAX_FOLDERS {
            self.folders.push(new_folder);
            self.folders.len() - 1
        } else {
            std::mem::replace(&mut self.folders[folder], new_folder).kill();
            folder
        };
        let intent = if self.random.bool() { Intent::Own } else { Intent::TakeOver };
        format!("as folder {index}, {}", self.start(index, intent))
    }

    fn recover(&mut self, folder: usize) -> String {
        let backend = self.random.usize(..BACKENDS);
        match self.recover_from(backend) {
            Ok(dir) => format!("recovered from b{backend} {}", self.add_folder(folder, &dir)),
            Err(failure) => format!("no recovery from b{backend}: {failure}"),
        }
    }

    fn restore_folder(&mut self, folder: usize) -> String {
        let number = self.random.usize(..self.folder_backups.len());
        let dir = self.site.back_up(&self.folder_backups[number].clone());
        format!("restored backup {number} {}", self.add_folder(folder, &dir))
    }

    fn back_up_backend(&mut self, _: usize) -> String {
        let backend = self.random.usize(..BACKENDS);
        self.folders.iter().filter_map(|folder| folder.volume.as_ref()).for_each(await_repairs);
        let backup = self.site.back_up(&self.site.location(backend));
        self.backend_backups.insert(backend, BackendBackup { dir: backup, step: self.trace.len() });
        format!("backed up b{backend}")
    }

    fn roll_back_backend(&mut self, _: usize) -> String {
        let backend = self.random.usize(..BACKENDS);
        let BackendBackup { dir: backup, step } = self.backend_backups[&backend].clone();
        self.folders.iter().filter_map(|folder| folder.volume.as_ref()).for_each(await_repairs);

        // Only a scrub would detect the loss of data written after a backend's newest checkpoint.
        if site::newest_manifest(&backup) == site::newest_manifest(&self.site.location(backend)) {
            return format!("b{backend} has no checkpoint after its backup");
        }

        let uploaded = self.ledger.uploaded(&self.site);
        self.site.restore(backend, &backup);

        // The backup contains an old ownership record.
        self.folders.iter_mut().for_each(|folder| folder.is_replaced = false);
        self.ledger.roll_back(&self.site, backend, step, &uploaded);
        self.invalidate_probes();
        format!("rolled b{backend} back to step {step}")
    }

    fn toggle_access(&mut self, _: usize) -> String {
        let backend = match self.random.choice(&self.site.revoked).copied() {
            Some(revoked) if self.random.u8(..3) > 0 => revoked,
            _ => self.random.usize(..BACKENDS),
        };

        self.site.toggle_access(backend);
        self.invalidate_probes();
        format!("revoked backends: {:?}", self.site.revoked)
    }

    /// Simulates a network partition: two folders write in turn, each to different backends.
    fn partition(&mut self, folder: usize) -> String {
        let isolated = self.random.usize(..BACKENDS);
        self.set_reachable(|backend| backend == isolated);
        let first = [Self::take_over, Self::write, Self::unmount].map(|step| step(self, folder));

        self.set_reachable(|backend| backend != isolated);
        let restored = self.restore_folder(folder);
        let other =
            self.folders.iter().position(|candidate| candidate.volume.is_some()).unwrap_or(folder);
        let second = [self.write(other), self.write(other)];

        format!("with b{isolated}: {first:?}; without it: {restored}; folder {other}: {second:?}")
    }

    fn reconnect(&mut self, folder: usize) -> String {
        self.set_reachable(|_| true);
        self.probe(folder);
        format!("all backends are back; {}", self.collect_garbage(folder))
    }

    /// Revokes or restores access to each backend, so that exactly those that are `reachable` work.
    fn set_reachable(&mut self, reachable: impl Fn(usize) -> bool) {
        for backend in 0..BACKENDS {
            if self.site.revoked.contains(&backend) == reachable(backend) {
                self.site.toggle_access(backend);
            }
        }
        self.invalidate_probes();
    }

    /// Adds a second URL for a backend, by command or, if unmounted, in the settings file.
    fn add_alias(&mut self, folder: usize) -> String {
        let backend = self.random.usize(..BACKENDS);
        let url = self.site.alias_url(backend);
        let Folder { dir, volume, .. } = &self.folders[folder];
        if let Some(volume) = volume {
            return format!(
                "alias of b{backend} added: {}",
                membership::add(volume, &url, None).is_ok()
            );
        }

        let (config, _) = Config::load(dir).unwrap();
        Config::set_backends(dir, &parse_backends(&[url], &config.backends).unwrap()).unwrap();
        format!("alias of b{backend} configured")
    }

    /// Resolves the first conflict, and stops protecting the files that only the losing side has.
    fn resolve_conflict(&mut self, folder: usize) -> String {
        let Some(volume) = &self.folders[folder].volume else { return self.mount(folder) };
        let Some(conflict) = volume.checkpointer.conflicts().into_iter().next() else {
            return self.write(folder);
        };

        let id = Some(conflict.id);
        let compare = CompareConflict { id: id.clone(), path: b"/".to_vec(), limit: 1000 };
        let comparison = match conflict::compare(volume, &compare) {
            Ok(comparison) => comparison,
            Err(failure) => return format!("cannot compare: {failure}"),
        };

        let (loser, result) = if self.random.bool() {
            (Difference::OnlyTheirs, conflict::keep_mine(volume, id.as_ref()))
        } else {
            self.unmount(folder);
            self.invalidate_probes();
            (Difference::OnlyMine, conflict::keep_theirs(&self.folders[folder].dir, id.as_ref()))
        };

        let was_refused = result.as_ref().is_err_and(|error| error.code == ErrorCode::Busy);
        for lost in comparison.differences.iter().filter(|entry| entry.difference == loser) {
            if !was_refused {
                self.ledger.discard(lost.path.trim_start_matches('/').parse().unwrap());
            }
        }
        format!("resolved, dropping {loser:?}: {:?}", result.map_err(|error| error.to_string()))
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        self.folders.iter_mut().for_each(Folder::kill);
    }
}

/// Lets the repairs that can be done finish, and writes the checkpoint that records them.
fn await_repairs(volume: &Volume) {
    volume.vfs.seal_closed_files(cairnfs_vfs::ClosedFiles::All);
    let start = Instant::now();
    let pause = Shutdown::default();
    while !volume.replicator.is_idle() && start.elapsed() < REPAIR_DEADLINE {
        assert!(!pause.wait(Duration::from_millis(2)));
    }
    let as_base = false;
    if let Err(error) = volume.checkpointer.checkpoint_within(as_base, REPAIR_DEADLINE) {
        tracing::debug!(%error, "the checkpoint is not on the backends");
    }
}

#[test]
fn model_finds_patches_in_an_encrypted_journal() {
    let seed = 1;
    let is_encrypted = true;
    let mut model = Model::new(seed, is_encrypted);
    // A write is committed instead while the journal is not ready.
    assert!((0..20).any(|_| {
        model.write(0);
        model.site.has(model.write_count, site::Form::Patch)
    }));
}
