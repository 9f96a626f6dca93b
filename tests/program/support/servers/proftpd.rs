//! A `ProFTPD` server, whose SFTP module cannot sync a directory.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::{Process, World, cannot_run, free_port, wait_until};

const PROFTPD: &str = "/usr/sbin/proftpd";
const SETTINGS: &str = "LoadModule mod_sftp.c
DefaultAddress 127.0.0.1
SocketBindTight on
UseIPv6 off
UseReverseDNS off
DelayEngine off
WtmpLog off
AuthOrder mod_auth_file.c
RootLogin on
RequireValidShell off
UseFtpUsers off
AllowOverwrite on
SFTPEngine on
";

/// A server on loopback with one account, which acts as root.
pub struct Proftpd {
    /// A backend URL for the folder `box` in the test's home directory.
    pub url: String,
    _process: Process,
}

impl Proftpd {
    pub fn start(world: &World) -> Self {
        if !Path::new(PROFTPD).exists() || !rustix::process::geteuid().is_root() {
            cannot_run(&format!("it needs root and {PROFTPD} (scripts/setup installs it)"));
        }

        let home = world.make_dir("proftpd").display().to_string();
        for name in ["proftpd/host", "proftpd/key"] {
            world.run_ok("ssh-keygen", &["-q", "-t", "ecdsa", "-m", "PEM", "-N", "", "-f", name]);
        }
        let write = |name: &str, text: String| {
            let path = format!("{home}/{name}");
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        };
        let host_key = fs::read_to_string(format!("{home}/host.pub")).unwrap();
        write("known", format!("test-host {host_key}"));
        write("ssh_config", "HostKeyAlias test-host\n".to_owned());
        write("authorized", world.run_ok("ssh-keygen", &["-e", "-f", "proftpd/key.pub"]));
        write("users", format!("tester:x:0:0::{home}:/bin/sh\n"));

        let port = free_port();
        let config = format!(
            "{SETTINGS}Port {port}\nPidFile {home}/pid\nScoreboardFile {home}/scoreboard\n\
             AuthUserFile {home}/users\nSFTPHostKey {home}/host\n\
             SFTPAuthorizedUserKeys file:{home}/authorized\n"
        );
        write("config", config);
        let mut command = world.command(PROFTPD);
        let process = Process::spawn(command.args(["--nodaemon", "-c", &format!("{home}/config")]));
        wait_until("ProFTPD listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());

        let url = format!(
            "sftp://tester@127.0.0.1:{port}{}?config={home}/ssh_config&identity={home}/key&\
             known_hosts={home}/known",
            world.text("box")
        );
        Self { url, _process: process }
    }
}
