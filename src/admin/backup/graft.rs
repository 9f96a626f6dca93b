//! The daemon's part of restoring a backup into a mount.
//!
//! Writing a file through the mount would chunk it again, which can change its CID. So the client
//! requests a graft instead, and supplies the file's original blocks through a pair of pipes. A
//! graft can also restore an inode's origin. The origin of a directory comes with a block file.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use cairnfs_archive::backup::error::{BackupError, catch_damage};
use cairnfs_archive::copy::directory::graft::{Graft, GraftChange, GraftFailure};
use cairnfs_archive::{Allowance, Interruptible};
use cairnfs_base::content::ContentError;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{Cid, FileKind, HIDDEN, Ino, Name, cid};
use cairnfs_metadata::{NewNode, Origin, SetAttributes};
use cairnfs_vfs::{Making, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::block_pipe::request_block;
use cairnfs_volume::protocol::operations::backup::MakeGrafts;

use super::intake::{Intake, Role};
use super::interruption::Interruption;
use super::transfer::{client_output, client_path};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<MakeGrafts>()];

/// The result of one graft, whose failure does not stop the others.
type GraftOutcome = Result<(), GraftFailure>;

fn refusal(error: impl std::fmt::Display) -> GraftFailure {
    GraftFailure::Refused(error.to_string())
}

/// Applies the grafts of one request.
struct Grafter<'g> {
    volume: &'g Volume,
    /// Creates and fills inodes without going through the kernel.
    making: &'g Making,
    intake: Intake<'g>,
    /// The pipe on which blocks are requested from the client.
    requests: File,
    /// The pipe on which the client returns them.
    responses: Interruptible<'g>,
    /// One guard for each new file, which keeps the kernel from caching it before it has content.
    creation_guards: Vec<Making>,
}

impl Grafter<'_> {
    /// Applies one graft. An outer error ends the whole request.
    fn graft(&mut self, path: &[u8], change: GraftChange) -> Result<GraftOutcome> {
        let (mut names, _) = split_path(path)?;
        match change {
            GraftChange::File { root, policy } => {
                let name = names.pop().ok_or_else(|| usage("a file needs a name"))?;
                match self.create_file(&names, &name, &policy) {
                    // The client removes the file if its copy fails.
                    Ok(ino) => self.copy(ino, &root, Role::Data(SetAttributes::default())),
                    Err(error) => Ok(Err(refusal(error))),
                }
            }
            GraftChange::Origin { origin, blocks } => {
                self.set_origin(&names, origin, blocks.as_deref())
            }
        }
    }

    /// Records where an inode was imported from. `blocks` is the root of a directory's block file.
    fn set_origin(
        &mut self,
        names: &[Name],
        origin: Origin,
        blocks: Option<&str>,
    ) -> Result<GraftOutcome> {
        let vfs = &self.volume.vfs;
        let ino = match vfs.resolve(names) {
            Ok(ino) => ino,
            Err(error) => return Ok(Err(refusal(error))),
        };
        let kind = match vfs.attributes(ino) {
            Ok(inode) => inode.kind,
            Err(error) => return Ok(Err(refusal(error))),
        };

        let Some(root) = blocks else {
            return Ok(self.making.set_origin(ino, &origin, None).map_err(refusal));
        };
        if kind != FileKind::Directory {
            return Ok(Err(refusal("it is no longer a directory")));
        }
        self.copy(ino, root, Role::DirectoryNodes(origin))
    }

    /// Creates an empty, private file that has `policy`.
    fn create_file(
        &mut self,
        parents: &[Name],
        name: &Name,
        policy: &str,
    ) -> Result<Ino, VfsError> {
        let parent = self.volume.vfs.resolve(parents)?;
        self.creation_guards.push(self.volume.vfs.begin_making(parent, name));
        let node = NewNode {
            kind: FileKind::File,
            mode: 0o600,
            umask: None,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            rdev: 0,
            target: Vec::new(),
            now: self.volume.clock.now(),
        };
        let ino = self.making.graft(parent, name, &node, &SetAttributes::default(), &[], None)?;

        // The policy is set before the content, so that no copy goes to a backend that it excludes.
        // A failure is only logged, because the client sets the policy again and reports it then.
        if !policy.is_empty()
            && let Err(error) = self.making.set_policy(ino, policy)
        {
            tracing::debug!(%error, "cannot set the policy of a restored file");
        }
        self.volume.vfs.invalidate_listing(parent);
        Ok(ino)
    }

    /// Copies the DAG at `root` from the client, and gives it to `ino` in the given role.
    fn copy(&mut self, ino: Ino, root: &str, role: Role) -> Result<GraftOutcome> {
        let Some(root) = cid::parse(root) else {
            return Ok(Err(GraftFailure::Damaged("an entry has no valid CID".into())));
        };
        let mut load = |id: &Cid| {
            let response = request_block(&mut self.requests, &mut self.responses, id)?;
            response.map_err(|reason| ContentError::from(BackupError::Damaged(reason)))
        };
        let copy_result = self.intake.copy(ino, &root, role, &mut load)?;

        // Damage in the backup fails only this graft. Any other error ends the request.
        let outcome = catch_damage(copy_result.map_err(BackupError::from))?;
        Ok(outcome.map_err(GraftFailure::Damaged))
    }
}

impl Operation for MakeGrafts {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<Vec<Option<GraftFailure>>> {
        let response_path = client_path(client, self.response_fd);
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&response_path);
        let file =
            file.map_err(|error| failed(format!("cannot open the client's pipe: {error}")))?;
        // A wait for a client that is stopped must not delay an unmount.
        let pipe_interruption = Interruption::new(volume, Some(response_path));
        let allowance = Allowance::new(0, move || {
            pipe_interruption.check("the restore").map_err(std::io::Error::other)
        });

        let interruption = Interruption::of_client(volume, client);
        let making = volume.vfs.begin_making(Ino::ROOT, &Name::new(HIDDEN).map_err(failed)?);
        let mut grafter = Grafter {
            volume,
            making: &making,
            intake: Intake::new(volume, &making, &interruption),
            requests: client_output(client, self.request_fd)?,
            responses: Interruptible { file, allowance: &allowance },
            creation_guards: Vec::new(),
        };

        let mut failures = Vec::new();
        for Graft { path, change } in self.grafts {
            let path = [self.top.as_slice(), &path].join(&b'/');
            failures.push(grafter.graft(&path, change)?.err());
        }
        grafter.intake.flush()?;
        Ok(failures)
    }
}
