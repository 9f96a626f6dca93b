//! Explains why the source that the user has given to `cairn recover` is not a backend. It looks at
//! what is there and nearby, such as backups or a backend in a subdirectory, to suggest a next
//! step.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_backends::{BackendSpec, MARKER};
use cairnfs_base::types::error::{Error, failed};
use cairnfs_base::types::{Suggestion, printable};

/// The number of levels that are searched above and below the named directory.
const MAX_DEPTH: usize = 2;
/// The most entries that are examined below the named directory, which may be the root of a disk.
const MAX_ENTRIES: usize = 2000;
/// The most directories that are suggested, or named in one hint.
const MAX_SUGGESTIONS: usize = 5;

/// Returns the error for a source that holds backups.
pub(super) fn explain_backups(source: &str) -> Option<Error> {
    let location = Location::parse(source).ok().filter(holds_backups)?;
    let restore = Suggestion::cairn("backup restore --from").arg(source).words("--to DIR");
    let problem = format!("{location} holds backups, and is not a volume's backend");
    Some(failed(problem).with_hint(format!("run {restore}")))
}

/// Returns the error for a readable directory that lacks the marker file of a backend, and `None`
/// for any other source. `volume` is the folder to recover into.
pub(super) fn explain_directory(source: &BackendSpec, volume: &Path) -> Option<Error> {
    let path = source.path().filter(|path| path.read_dir().is_ok() && !has_marker(path))?;
    if let Some(error) = path.to_str().and_then(explain_backups) {
        return Some(error);
    }

    let suggest = |dir: PathBuf| {
        if holds_backups(&Location::Directory(dir.clone())) {
            let restore = Suggestion::cairn("backup restore --from").path(dir).words("--to DIR");
            return Some(format!("there are backups nearby; run {restore}"));
        }
        let recover = Suggestion::cairn("recover --from").path(&dir).on(volume);
        has_marker(&dir).then(|| format!("there is a backend nearby; run {recover}"))
    };

    let above = path.ancestors().skip(1).take(MAX_DEPTH).map(Path::to_owned);
    let nearby = above.chain(directories_below(&path));
    let mut hints: Vec<String> = nearby.filter_map(suggest).take(MAX_SUGGESTIONS).collect();
    hints.extend(permission_hint(&path));
    if hints.is_empty() {
        hints.push("mount its disk, or name the directory that has this file".to_owned());
    }

    let shown = printable(&path.to_string_lossy());
    let error = failed(format!("{shown} is not a backend: it has no {MARKER}"));
    Some(hints.into_iter().fold(error, Error::with_hint))
}

/// Returns [`permission_hint`] as a line for a listing.
pub fn unreadable_below(top: &Path) -> Option<String> {
    permission_hint(top).map(|hint| format!("hint: {hint}"))
}

/// Returns a hint if this user may not read some directories below `top`. They may be backends that
/// another account has created.
fn permission_hint(top: &Path) -> Option<String> {
    let mut unreadable = directories_below(top);
    unreadable.retain(|dir| {
        let is_denied =
            dir.read_dir().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        is_denied && !dir.ends_with("lost+found")
    });

    let names: Vec<String> = unreadable
        .iter()
        .take(MAX_SUGGESTIONS)
        .map(|dir| printable(&dir.to_string_lossy()))
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "you may not read {}; if they are backends of your former account, make them yours \
             with `sudo chown -R \"$USER\": DIR`",
            names.join(", ")
        )
    })
}

/// Returns whether `dir` has the file that marks it as a backend.
pub(super) fn has_marker(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

fn holds_backups(location: &Location) -> bool {
    match location {
        // Many directories have a folder named `config`, which is enough for `Repository::exists`.
        Location::Directory(dir) if !has_marker(dir) => dir.join("config/target.json").is_file(),
        _ => Repository::exists(location).unwrap_or(false),
    }
}

/// Lists directories breadth first. The result only feeds hints, so unreadable ones are skipped.
pub(super) fn directories_below(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut queue = VecDeque::from([(top.to_owned(), 1)]);
    let mut remaining_entries = MAX_ENTRIES;
    while let Some((dir, depth)) = queue.pop_front() {
        for entry in dir.read_dir().into_iter().flatten().flatten().take(remaining_entries) {
            remaining_entries -= 1;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if depth < MAX_DEPTH {
                    queue.push_back((entry.path(), depth + 1));
                }
                found.push(entry.path());
            }
        }
    }

    found.sort();
    found
}
