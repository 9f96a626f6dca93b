//! The mount(8) helper interface. When run as `mount.cairn` or `mount.fuse.cairn`, the program
//! translates its arguments to a `cairn mount` command line.
//!
//! This makes `mount -t cairn` and entries in `/etc/fstab` work. It may run at boot, so it
//! tolerates unknown flags. It never creates a volume unless `-o create` asks for that, because a
//! missing volume usually means that its disk is not mounted.

use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::owner::{Ownership, ownership};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::command::{check_mountpoint, missing_volume, mounted_volume};
use super::options::{Options, split};
use crate::cli::output::print_stderr;

const USAGE: &str =
    "usage: mount.cairn VOLUME MOUNTPOINT [-sfnvrw] [-N NAMESPACE] [-o OPTIONS] [-t TYPE]";

fn usage(problem: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Usage, format!("{problem}\n{USAGE}"))
}

/// The parsed command line with which mount(8) has called the helper.
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
#[derive(Debug, Default, PartialEq, Eq)]
struct HelperCall {
    /// The positional arguments: the volume directory and the mountpoint.
    paths: Vec<PathBuf>,
    options: Vec<String>,
    /// `-N`: the mount namespace to enter.
    namespace: Option<OsString>,
    /// `-s`: ignore unsupported options instead of failing.
    sloppy: bool,
    /// `-f`: run the checks, but do not mount.
    fake: bool,
    verbose: bool,
    help: bool,
}

impl HelperCall {
    /// Parses as getopt(3) does. An unknown flag is only a warning, which clap cannot express:
    /// a newer mount(8) must not make the boot fail.
    fn parse(arguments: &[OsString]) -> Result<Self> {
        let mut call = Self::default();
        let mut arguments = arguments.iter();
        while let Some(word) = arguments.next() {
            match word.as_bytes() {
                b"--" => call.paths.extend(arguments.by_ref().map(PathBuf::from)),
                b"--help" => call.help = true,
                [b'-', b'-', ..] => warn_of_unknown_flag(word.display()),
                [b'-', flags @ ..] if !flags.is_empty() => {
                    call.apply_short_flags(flags, &mut arguments)?;
                }
                _ => call.paths.push(word.into()),
            }
        }

        Ok(call)
    }

    /// Applies a group of short flags, such as `-sv`. A flag that takes a value uses the remainder
    /// of the group, or else the next of the `arguments`.
    fn apply_short_flags(
        &mut self,
        mut flags: &[u8],
        arguments: &mut std::slice::Iter<'_, OsString>,
    ) -> Result<()> {
        while let [flag, rest @ ..] = flags {
            match flag {
                b's' => self.sloppy = true,
                b'f' => self.fake = true,
                b'v' => self.verbose = true,
                b'h' => self.help = true,
                b'r' => self.options.push("ro".into()),
                b'w' => self.options.push("rw".into()),
                // `-n` has no effect because Cairn never writes mtab.
                b'n' => {}
                b'o' | b'N' | b't' => {
                    let value = if rest.is_empty() {
                        arguments.next().map(OsString::as_os_str)
                    } else {
                        Some(OsStr::from_bytes(rest))
                    };
                    let missing_value = || usage(format!("-{} needs a value", char::from(*flag)));
                    return self.apply_flag_value(*flag, value.ok_or_else(missing_value)?);
                }
                _ => warn_of_unknown_flag(format!("-{}", flag.escape_ascii())),
            }
            flags = rest;
        }

        Ok(())
    }

    fn apply_flag_value(&mut self, flag: u8, value: &OsStr) -> Result<()> {
        match flag {
            b'o' => {
                let list = value.to_str().ok_or_else(|| usage("the options are not UTF-8"))?;
                self.options.extend(split(list).map(str::to_owned));
            }
            b'N' => self.namespace = Some(value.to_owned()),
            // The type has already selected this helper.
            _ => {}
        }

        Ok(())
    }
}

fn warn_of_unknown_flag(flag: impl std::fmt::Display) {
    print_stderr(format_args!("cairn: warning: ignoring the unknown flag {flag}"));
}

/// Enters a mount namespace, given as a process id or a file. The daemon then runs inside it.
/// The process must have only one thread.
fn enter_namespace(namespace: &OsStr) -> Result<()> {
    let path = match namespace.to_str().and_then(|text| text.parse::<u32>().ok()) {
        Some(pid) => PathBuf::from(format!("/proc/{pid}/ns/mnt")),
        None => namespace.into(),
    };
    let entered = std::fs::File::open(&path).and_then(|file| {
        Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Mount))?)
    });
    entered.map_err(|error| {
        failed(format!("cannot enter the mount namespace {}: {error}", path.display()))
            .with_hint("-N requires root and the PID of a running process or its namespace file")
    })
}

/// Acts on the helper's flags. Returns the command line that mounts, or `None` if nothing is to
/// be mounted.
pub(crate) fn translate(arguments: &[OsString]) -> Result<Option<Vec<OsString>>> {
    let mut call = HelperCall::parse(arguments)?;
    if call.help {
        return Ok(Some(["cairn", "mount", "--help"].map(OsString::from).to_vec()));
    }
    let [volume, mountpoint] = call.paths.as_slice() else {
        return Err(usage("expected a volume directory and a mountpoint"));
    };

    // Entering a namespace changes the working directory.
    let absolute = |path: &Path| std::path::absolute(path).map_err(usage);
    let volume = absolute(volume)?;
    let mountpoint = absolute(mountpoint)?;
    if call.sloppy {
        let (supported, unsupported): (Vec<_>, Vec<_>) =
            call.options.into_iter().partition(|word| Options::default().set(word).is_ok());
        for word in unsupported {
            print_stderr(format_args!("cairn: warning: ignoring the unsupported option `{word}`"));
        }
        call.options = supported;
    }

    let options = Options::parse(&call.options)?;
    if let Some(namespace) = &call.namespace {
        enter_namespace(namespace)?;
    }

    if !options.remount && !options.create && !Identity::exists(&volume) {
        if !options.nofail {
            return Err(missing_volume(&volume));
        }
        print_stderr(format_args!(
            "cairn: warning: {} is not mounted, because {} is not a cairn volume (nofail)",
            mountpoint.display(),
            volume.display()
        ));
        return Ok(None);
    }

    if call.fake {
        check_only(&volume, &mountpoint, &options)?;
        if call.verbose {
            let volume = volume.display();
            let mountpoint = mountpoint.display();
            print_stderr(format_args!("cairn: would mount {volume} on {mountpoint}"));
        }
        return Ok(None);
    }

    let mut command_line = ["cairn", "mount", "--must-exist"].map(OsString::from).to_vec();
    if !call.verbose {
        command_line.push("--quiet".into());
    }
    command_line.extend([mountpoint.into_os_string(), "--volume".into(), volume.into()]);
    command_line.extend(call.options.iter().flat_map(|word| ["-o", word].map(OsString::from)));
    Ok(Some(command_line))
}

/// Handles `-f` (fake mount): runs only the checks that have no side effects.
fn check_only(volume: &Path, mountpoint: &Path, options: &Options) -> Result<()> {
    if options.remount {
        return mounted_volume(mountpoint).map(drop);
    }

    check_mountpoint(volume, mountpoint)?;
    if Identity::exists(volume)
        && let Ownership::Own(volume) = &ownership(volume)?
    {
        Identity::load(volume)?;
        let invalid = |text: String| Error::new(ErrorCode::Usage, text);
        let config =
            cairnfs_volume::config::Settings::load(volume).map_err(|e| invalid(e.to_string()))?;
        let policy = config.policy().overridden_by(&options.policy.join(","));
        policy.map_err(|e| invalid(e.to_string()))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(command_line: &str) -> Vec<OsString> {
        command_line.split(' ').map(Into::into).collect()
    }

    #[test]
    fn translates_mount_8_arguments() {
        let command_line =
            translate(&arguments("/srv/volume /mnt -sn -o rw,noatime,create")).unwrap();
        let expected = "cairn mount --must-exist --quiet /mnt --volume /srv/volume \
                        -o rw -o noatime -o create";
        assert_eq!(command_line, Some(arguments(expected)));
    }

    #[test]
    fn flags_combine_and_take_values() {
        let expected = HelperCall {
            paths: vec!["v".into(), "-m".into()],
            options: ["ro", "noatime", "sync"].map(Into::into).to_vec(),
            namespace: Some("7".into()),
            sloppy: true,
            fake: true,
            verbose: true,
            help: false,
        };

        for command_line in [
            "v -s -f -n -v -o ro,noatime -o sync -N 7 -t fuse.cairn -- -m",
            "-sfnvronoatime,sync -N7 -tcairn -- v -m",
            "-sfo ro,noatime,sync -vN 7 v -- -m",
        ] {
            assert_eq!(
                HelperCall::parse(&arguments(command_line)).unwrap(),
                expected,
                "{command_line}"
            );
        }
        assert!(
            HelperCall::parse(&arguments("v m -N"))
                .unwrap_err()
                .to_string()
                .contains("-N needs a value")
        );
    }
}
