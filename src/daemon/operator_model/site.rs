//! The backends and folders on disk, and the files that the model writes.
//!
//! A [`Site`] keeps every backend, volume folder and backup in one temporary directory. It
//! simulates an operator's actions with renames and copies, and searches the backends' storage
//! directly to find out whether a file's bytes still exist. A file's name and content derive from
//! its number.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use cairnfs_backends::BackendSpec;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::keyring::Keyring;
use cairnfs_backends::encryption::merge::Evidence;
use cairnfs_backends::open::open_with_keys;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp, cid};
use cairnfs_metadata::NewNode;
use cairnfs_vfs::{OpenOptions, VfsError};
use cairnfs_volume::Volume;

pub const BACKENDS: usize = 3;
/// The size of every file. It fits into one block, and no metadata block has the same size.
const FILE_BYTES: usize = 97;

/// The form in which a backend stores a file's bytes.
#[derive(Clone, Copy)]
pub enum Form {
    Block,
    /// The bytes are inside a record of the journal, and not in a block of their own yet.
    Patch,
}

/// The temporary directory with all backends, volume folders and backups of one run.
pub struct Site {
    root: tempfile::TempDir,
    /// Backends that refuse every request.
    pub revoked: BTreeSet<usize>,
    /// The number of paths that [`Site::new_folder`] has returned.
    folder_count: usize,
    /// Set if the backends are encrypted.
    keyring: Option<Keyring>,
}

impl Site {
    pub fn new(is_encrypted: bool) -> Self {
        let post_quantum = false;
        let keyring = is_encrypted.then(|| Keyring::generate(post_quantum).unwrap());
        Self {
            root: tempfile::tempdir().unwrap(),
            revoked: BTreeSet::new(),
            folder_count: 0,
            keyring,
        }
    }

    /// Returns a folder for a new or recovered volume. It holds the keys, if there are any.
    pub fn new_volume_folder(&mut self) -> PathBuf {
        let dir = self.new_folder();
        if let Some(keyring) = &self.keyring {
            KeyStore::of_volume(&dir).import(keyring, Evidence::default()).unwrap();
        }
        dir
    }

    fn url_options(&self) -> &'static str {
        if self.keyring.is_some() { "encrypt=1" } else { "packs=0" }
    }

    /// Returns a path that does not exist yet.
    pub fn new_folder(&mut self) -> PathBuf {
        self.folder_count += 1;
        self.root.path().join(format!("folder{}", self.folder_count))
    }

    /// Returns the path that the backend's URL names.
    fn configured_path(&self, backend: usize) -> PathBuf {
        self.root.path().join(format!("b{backend}"))
    }

    /// Returns the backend's current directory, which is renamed while access is revoked.
    pub fn location(&self, backend: usize) -> PathBuf {
        let extension = if self.revoked.contains(&backend) { "revoked" } else { "" };
        self.configured_path(backend).with_extension(extension)
    }

    /// Returns the backend's URL. Without encryption, packs are disabled so that the model can find
    /// each block as a file.
    pub fn url(&self, backend: usize) -> String {
        format!(
            "file://{}?domain=b{backend}&{}",
            self.configured_path(backend).display(),
            self.url_options()
        )
    }

    /// Creates a symbolic link to the backend and returns its URL.
    pub fn alias_url(&mut self, backend: usize) -> String {
        let link = self.new_folder();
        std::os::unix::fs::symlink(self.configured_path(backend), &link).unwrap();
        format!(
            "file://{}?domain=alias{}&{}",
            link.display(),
            self.folder_count,
            self.url_options()
        )
    }

    /// Revokes or restores access to a backend, by renaming its directory.
    pub fn toggle_access(&mut self, backend: usize) {
        let before = self.location(backend);
        if !self.revoked.remove(&backend) {
            self.revoked.insert(backend);
        }
        fs::rename(before, self.location(backend)).unwrap();
    }

    /// Copies `dir` to a new folder, and returns that.
    pub fn back_up(&mut self, dir: &Path) -> PathBuf {
        let backup = self.new_folder();
        copy_tree(dir, &backup).unwrap();
        backup
    }

    /// Replaces a backend's directory with a copy of `backup`.
    pub fn restore(&mut self, backend: usize, backup: &Path) {
        let copy = self.back_up(backup);
        let location = self.location(backend);
        fs::rename(&location, self.new_folder()).unwrap();
        fs::rename(copy, location).unwrap();
    }

    /// Returns whether any backend has the file's bytes, in a block or in the journal.
    pub fn has_bytes_of(&self, file: u64) -> bool {
        // Search the blocks twice: during the search, a patch may become a block and then be
        // deleted from the journal.
        [Form::Block, Form::Patch, Form::Block].into_iter().any(|form| self.has(file, form))
    }

    /// Returns whether any backend has the file's bytes in this form.
    pub fn has(&self, file: u64, form: Form) -> bool {
        let expected = content(file);
        if let Some(keyring) = &self.keyring {
            return (0..BACKENDS)
                .any(|backend| has_encrypted(&self.location(backend), keyring, &expected, form));
        }

        let is_block = |path: &PathBuf| {
            fs::metadata(path).is_ok_and(|metadata| metadata.len() == FILE_BYTES as u64)
                && fs::read(path).is_ok_and(|bytes| bytes == expected)
        };

        let has_patch = |path: &PathBuf| {
            fs::read(path).is_ok_and(|bytes| bytes.windows(FILE_BYTES).any(|part| part == expected))
        };
        let files = |folder| {
            (0..BACKENDS).flat_map(move |backend| files_below(&self.location(backend).join(folder)))
        };
        match form {
            Form::Block => files("blocks").any(|path| is_block(&path)),
            Form::Patch => files("journal").any(|path| has_patch(&path)),
        }
    }
}

/// Searches an encrypted backend as a machine that has never seen it would.
fn has_encrypted(dir: &Path, keyring: &Keyring, expected: &[u8], form: Form) -> bool {
    static BRIDGE: LazyLock<Bridge> = LazyLock::new(|| Bridge::start(1).unwrap());

    let scratch = tempfile::tempdir().unwrap();
    let bridge = &*BRIDGE;
    let keys = KeyStore::of_volume(scratch.path());
    keys.import(keyring, Evidence::default()).unwrap();

    let spec =
        BackendSpec::parse(&format!("{}?encrypt=1&read_only=1", dir.display()), &[]).unwrap();
    let create = false;
    let cache_dir = None;
    let backend = open_with_keys(&spec, create, cache_dir, Some(keys)).unwrap();
    let has_block = || {
        bridge
            .block_on(backend.get(&cid::of_raw(expected), None))
            .is_ok_and(|data| data == expected)
    };
    let has_patch = |path: PathBuf| {
        let cipher = backend.journal().unwrap().cipher().unwrap();
        let segment = fs::read(path).unwrap_or_default();
        let mut rest = &segment[..];
        let mut envelopes = std::iter::from_fn(|| {
            let (records, len) = cipher.decrypt(rest)?;
            rest = &rest[len..];
            Some(records)
        });
        envelopes.any(|records| records.windows(FILE_BYTES).any(|part| part == expected))
    };

    match form {
        Form::Block => has_block(),
        Form::Patch => {
            // The cipher decrypts nothing until a call has loaded the backend's keys.
            bridge.block_on(backend.journal().unwrap().list_segments()).unwrap();
            files_below(&dir.join("journal")).into_iter().any(has_patch)
        }
    }
}

/// Returns the file name of the newest manifest in a backend's directory.
pub fn newest_manifest(dir: &Path) -> Option<String> {
    let names = files_below(&dir.join("names"));
    let names = names.iter().filter_map(|path| path.file_name()?.to_str());
    names
        .filter(|name| name.starts_with("manifest-") && !name.contains("-second-"))
        .max()
        .map(str::to_owned)
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Copies a tree. Like a backup program, it skips files that vanish during the copy.
fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let copied = if source.is_dir() {
            copy_tree(&source, &target)
        } else {
            fs::copy(&source, &target).map(drop)
        };
        if let Err(error) = copied
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
    }

    Ok(())
}

/// Returns the bytes of a file, which are random but determined by its number.
fn content(file: u64) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    fastrand::Rng::with_seed(file).fill(&mut bytes);
    bytes
}

fn name(file: u64) -> Name {
    Name::new(file.to_string()).unwrap()
}

/// Creates the file and calls `fsync`.
pub fn write(volume: &Volume, file: u64) -> Result<(), VfsError> {
    let node = NewNode {
        kind: FileKind::File,
        mode: 0o644,
        umask: None,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
        now: Timestamp::default(),
    };

    let vfs = volume.vfs();
    let ino = vfs.create(Ino::ROOT, &name(file), &node)?.ino;
    let handle = vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() })?;
    let synced = vfs.write(handle, 0, &content(file)).and_then(|_| vfs.fsync(handle));
    vfs.release(handle).and(synced)
}

pub fn remove(volume: &Volume, file: u64) -> Result<(), VfsError> {
    volume.vfs().unlink(Ino::ROOT, &name(file))?;
    volume.vfs().sync_directory(Ino::ROOT)
}

/// Returns whether the file reads back with the expected bytes.
pub fn reads_back(volume: &Volume, file: u64) -> Result<bool, VfsError> {
    let vfs = volume.vfs();
    let (ino, _) = vfs.lookup(Ino::ROOT, &name(file))?;
    let handle = vfs.open_file(ino, OpenOptions::default())?;
    let mut bytes = vec![0; FILE_BYTES + 1];
    let read = vfs.read(handle, 0, &mut bytes);
    vfs.release(handle)?;
    Ok(bytes[..read?] == content(file))
}

/// Returns the numbers of the files in the volume.
pub fn tree(volume: &Volume) -> BTreeSet<u64> {
    let page = volume.namespace.read_directory(Ino::ROOT, 0, 1000).unwrap();
    let number = |name: &Name| String::from_utf8_lossy(name.as_bytes()).parse().unwrap();
    page.entries.iter().map(|(name, _)| number(name)).collect()
}
