//! An `OpenSSH` server for SFTP backend tests.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::run::run;
use crate::support::{World, cannot_run, free_port, wait_until};

const SSHD: &str = "/usr/sbin/sshd";

/// An `OpenSSH` server on loopback that accepts logins as the current user.
pub struct Sshd<'w> {
    world: &'w World,
    port: u16,
    /// The value of the `Subsystem` setting, normally the SFTP server.
    subsystem: String,
    child: Option<Child>,
}

impl<'w> Sshd<'w> {
    /// Starts the server.
    pub fn start(world: &'w World) -> Self {
        // An external subsystem is started through the user's shell. Its startup files can take
        // seconds, or wait for a lock that a killed session left behind.
        Self::start_with(world, "sftp internal-sftp")
    }

    /// Like [`Self::start`], with a custom subsystem.
    pub fn start_with(world: &'w World, subsystem: &str) -> Self {
        if !PathBuf::from(SSHD).exists() {
            cannot_run(&format!("there is no {SSHD} (scripts/setup installs it)"));
        }

        let port = free_port();
        for name in ["host", "key", "stranger"] {
            if world.path(name).exists() {
                continue;
            }
            let mut command = world.command("ssh-keygen");
            command.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(world.path(name));
            run(command, Duration::from_mins(1)).ok();
        }

        let public = fs::read_to_string(world.path("host.pub")).unwrap();
        fs::write(world.path("known"), format!("test-host {public}")).unwrap();
        fs::copy(world.path("key.pub"), world.path("authorized")).unwrap();
        if rustix::process::geteuid().is_root() {
            // The privilege separation directory, normally created by the package's systemd unit.
            fs::create_dir_all("/run/sshd").unwrap();
        }

        let mut server = Self { world, port, subsystem: subsystem.to_owned(), child: None };
        server.up();
        server
    }

    /// Starts the process and waits until it accepts connections.
    pub fn up(&mut self) {
        let path = |name: &str| self.world.path(name).display().to_string();
        let config = format!(
            "Port {}\nListenAddress 127.0.0.1\nHostKey {}\nAuthorizedKeysFile {}\nPidFile none\n\
             StrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n\
             KexAlgorithms curve25519-sha256\nMaxStartups 100\nLogLevel VERBOSE\nSubsystem {}\n",
            self.port,
            path("host"),
            path("authorized"),
            self.subsystem
        );

        fs::write(path("sshd_config"), config).unwrap();
        let log = fs::File::options().create(true).append(true).open(path("sshd.log")).unwrap();
        let mut command = Command::new(SSHD);
        command.args(["-D", "-e", "-f", &path("sshd_config")]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(command.spawn().unwrap());
        let port = self.port;
        wait_until("sshd listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Kills the server and all of its sessions.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        // Each session is a child process.
        let mut command = Command::new("pkill");
        command.args(["-KILL", "-P", &child.id().to_string()]);
        run(command, Duration::from_mins(1)).may_fail();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a backend URL for `folder` in the test's home directory.
    pub fn url(&self, folder: &str) -> String {
        self.url_by(self.port, folder)
    }

    /// Like [`Self::url`], but connects through `port`.
    pub fn url_by(&self, port: u16, folder: &str) -> String {
        self.url_with(port, folder, "key", "known")
    }

    /// Like [`Self::url_by`], with a different identity or known-hosts file.
    pub fn url_with(&self, port: u16, folder: &str, key: &str, known: &str) -> String {
        let config = self.world.path("ssh_config");
        // Look up the same host key regardless of the port.
        fs::write(&config, "HostKeyAlias test-host\n").unwrap();
        fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();
        let path = |name: &str| self.world.path(name).display().to_string();
        format!(
            "sftp://127.0.0.1:{port}{}?config={}&identity={}&known_hosts={}",
            path(folder),
            config.display(),
            path(key),
            path(known)
        )
    }
}

impl Drop for Sshd<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait().map(drop)).unwrap_or_default();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.world.path("sshd.log")).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("sshd, the last first: {tail:#?}");
        }
    }
}
