//! Suggests where a restored copy goes: to its own path if that is unused, or else beside it.

use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::past::{Destination, SuggestDestination};

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<SuggestDestination>()];

/// A longer suffix is not taken for an extension.
const MAX_EXTENSION_BYTES: usize = 16;

/// Returns a name that fits in a text field: invalid UTF-8 and control characters are replaced.
fn sanitize(name: &Name) -> String {
    String::from_utf8_lossy(name.as_bytes()).replace(char::is_control, "_")
}

/// Returns the name of a copy: `a.txt` for attempt 0, then `a-restored.txt`, `a-restored-2.txt` and
/// so on. The stem is shortened if the name would exceed the length limit.
fn copy_name(name: &str, attempt: u64) -> String {
    let suffix = match attempt {
        0 => String::new(),
        1 => "-restored".to_owned(),
        _ => format!("-restored-{attempt}"),
    };
    let dot = name.rfind('.').filter(|dot| *dot > 0 && name.len() - dot <= MAX_EXTENSION_BYTES);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let stem_end = stem.floor_char_boundary(Name::MAX_LEN - suffix.len() - extension.len());
    format!("{}{suffix}{extension}", &stem[..stem_end])
}

impl Operation for SuggestDestination {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Destination> {
        let (mut names, _) = split_path(&self.path)?;
        let view = volume.namespace.views.now()?;
        let is_taken = view.resolve(Ino::ROOT, &names)?.is_some();
        let name = names.pop().map_or_else(|| "volume".to_owned(), |name| sanitize(&name));

        // Find the deepest ancestor that is still a directory, and whose path can be typed exactly.
        let mut directory = Ino::ROOT;
        let mut path = String::from("/");
        for parent in names {
            let text = sanitize(&parent);
            let is_exact = text.as_bytes() == parent.as_bytes();
            let Some(ino) = view.resolve(directory, &[parent])? else { break };
            if !is_exact || view.inode(ino)?.kind != FileKind::Directory {
                break;
            }
            directory = ino;
            path.extend([text.as_str(), "/"]);
        }

        // Attempt 0 is the unchanged name, which is skipped if the original path is taken.
        let mut attempt = u64::from(is_taken);
        loop {
            let candidate = copy_name(&name, attempt);
            let entry = Name::new(candidate.as_bytes()).map_err(failed)?;
            if view.resolve(directory, &[entry])?.is_none() {
                return Ok(Destination { unused: format!("{path}{candidate}"), is_taken });
            }
            attempt += 1;
        }
    }
}
