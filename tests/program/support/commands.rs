//! Shorthands for tests that run `cairn` and system tools as a shell script would.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use age::secrecy::ExposeSecret;
use rustix::fs::XattrFlags;

use super::{Mount, PATIENCE, Run, Volume, World, difference, run, snapshot};

/// The age identity file that opens the backends of [`World::encrypted_volume`].
pub const IDENTITY: &str = "identity.txt";

impl World {
    /// [`World::path`] as a command-line argument.
    pub fn text(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    /// Runs any program in this home directory.
    #[must_use = "check the exit code"]
    pub fn run(&self, program: &str, arguments: &[&str]) -> Run {
        let mut command = self.command(program);
        command.args(arguments);
        run(command, PATIENCE)
    }

    /// Runs a program that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, program: &str, arguments: &[&str]) -> String {
        self.run(program, arguments).ok().stdout
    }

    /// Runs `cairn`, which must succeed, and returns its standard output.
    #[track_caller]
    pub fn cairn_ok(&self, arguments: &[&str]) -> String {
        self.cairn(arguments).ok().stdout
    }

    /// Runs `cairn`, which must exit with `code` without a panic, and returns all its output.
    #[track_caller]
    pub fn cairn_fails(&self, code: i32, arguments: &[&str]) -> String {
        let run = self.cairn(arguments).fails(code, &[]);
        let message = run.stdout + &run.stderr;
        assert!(!message.contains("panicked"), "{message}");
        message
    }

    /// Creates `volume` by mounting it, with the directory backends `b` and `c`.
    pub fn mount_new_volume(&self, arguments: &[&str]) -> Mount<'_> {
        let b = self.backend_url("b");
        let c = self.backend_url("c");
        self.folder("volume").mount_with(&[&["--backend", &b, "--backend", &c], arguments].concat())
    }

    /// Writes a new age identity to the file `name`, and returns its public key.
    pub fn make_identity(&self, name: &str) -> String {
        #[expect(deprecated, reason = "this is the kind of key that `age-keygen` makes")]
        let identity = age::x25519::Identity::generate();
        let path = self.path(name);
        fs::write(&path, format!("{}\n", identity.to_string().expose_secret())).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
        identity.to_public().to_string()
    }

    /// Creates a volume in `folder` whose keys are those of the volume `keys`. That one is made
    /// first, with a slot for [`IDENTITY`], which is faster to open than a passphrase.
    pub fn init_encrypted(&self, folder: &str, urls: &[String], policy: &str) -> Volume<'_> {
        if !self.path("keys").exists() {
            let recipient = self.make_identity(IDENTITY);
            self.folder("keys").cairn(&["init"]).ok();
            self.folder("keys").cairn(&["key", "add", "--recipient", &recipient]).ok();
        }

        self.make_dir(folder);
        self.copy("keys/keys", folder);
        let with_setting = |url: &String| {
            format!("--backend={url}{}encrypt=1", if url.contains('?') { '&' } else { '?' })
        };
        let backends: Vec<String> = urls.iter().map(with_setting).collect();
        let mut words = vec!["init", "--policy", policy];
        words.extend(backends.iter().map(String::as_str));
        let volume = self.folder(folder);
        volume.cairn(&words).ok();
        volume
    }

    /// Like [`World::volume_on`], with `encrypt=1` added to each URL.
    pub fn encrypted_volume(&self, urls: &[String], policy: &str) -> Volume<'_> {
        self.init_encrypted("volume", urls, policy)
    }

    /// Creates a tree of 54 files with links, odd names, a set-user-ID bit and an xattr.
    pub fn make_sample_tree(&self, top: &Path) {
        let at = |name: &str| top.join(name).to_str().unwrap().to_owned();
        fs::create_dir_all(top.join("sub/deep")).unwrap();
        for i in 0..50 {
            fs::write(top.join(format!("sub/file-{i}")), format!("content {i}").repeat(i * 20))
                .unwrap();
        }

        fs::write(top.join("empty"), b"").unwrap();
        let large: Vec<u8> = (0..875_000u32).flat_map(|i| (i / 7).to_le_bytes()).collect();
        fs::write(top.join("sub/large"), large).unwrap();
        std::os::unix::fs::symlink("sub/file-1", top.join("link")).unwrap();
        fs::hard_link(top.join("sub/file-2"), top.join("sub/deep/hard")).unwrap();
        fs::write(top.join(std::ffi::OsStr::from_bytes(b"bad-\xff-name")), b"x").unwrap();
        fs::write(top.join("new\nline"), b"y").unwrap();
        self.run_ok("chmod", &["4711", &at("sub/file-3")]);
        self.run_ok("touch", &["-d", "1961-04-12T06:07:00.123456789Z", &at("sub/file-4")]);
        rustix::fs::setxattr(at("sub/file-5"), "user.colour", b"blue", XattrFlags::empty())
            .unwrap();
    }

    /// Asserts that two trees are equal, including hard links, xattrs and times.
    #[track_caller]
    pub fn assert_same_tree(&self, a: &Path, b: &Path) {
        let home = self.path("");
        let differences = difference(&snapshot(&home.join(a)), &snapshot(&home.join(b)));
        assert!(
            differences.is_empty(),
            "the trees differ:
{}",
            differences.join(
                "
"
            )
        );
    }
}

/// A mount of a kernel filesystem, which needs root. It is detached on drop.
pub struct Mounted(std::path::PathBuf);

impl Mounted {
    pub fn new(world: &World, name: &str, arguments: &[&str]) -> Self {
        let at = world.make_dir(name);
        world.run_ok("mount", &[arguments, &[name]].concat());
        Self(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        drop(std::process::Command::new("umount").arg("-l").arg(&self.0).status());
    }
}
