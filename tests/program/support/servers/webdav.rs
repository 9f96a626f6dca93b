//! Third-party `WebDAV` servers, each on loopback with its own directory.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::{World, cannot_run, free_port, wait_until};

const USER: &str = "cairn";
/// The password. Tests search output for it to detect leaked secrets.
pub const DAV_SECRET: &str = "cairn-dav-secret-0123456789";

/// The server software to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DavKind {
    /// `rclone serve webdav`, built on Go's `WebDAV` package: <https://rclone.org>
    Rclone,
    /// Apache's `mod_dav`.
    Apache,
    /// The library behind Nextcloud and `ownCloud`: <https://sabre.io/dav>
    Sabre,
}

const SABRE: &str = "<?php
require '/usr/share/php/Sabre/autoload.php';
$server = new Sabre\\DAV\\Server(new Sabre\\DAV\\FS\\Directory(getenv('DAV_ROOT')));
$server->setBaseUri('/');
$server->exec();
";

/// A running server, killed on drop.
pub struct DavServer<'w> {
    world: &'w World,
    kind: DavKind,
    port: u16,
    child: Option<Child>,
}

impl<'w> DavServer<'w> {
    /// Starts the server.
    pub fn start(world: &'w World, kind: DavKind) -> Self {
        let (program, package) = match kind {
            DavKind::Rclone => ("rclone", "/usr/bin/rclone"),
            DavKind::Apache => ("apache2", "/usr/lib/apache2/modules/mod_dav_fs.so"),
            DavKind::Sabre => ("php", "/usr/share/php/Sabre/autoload.php"),
        };
        let found = Command::new(program).arg("-h").output().map_err(|error| error.to_string());
        let found = found.and_then(|_| fs::metadata(package).map_err(|_| format!("no {package}")));
        if let Err(error) = found {
            cannot_run(&format!("{program} cannot be run: {error} (scripts/setup installs it)"));
        }

        let port = free_port();
        let mut server = Self { world, kind, port, child: None };
        let secret = world.path("dav-secret");
        fs::write(&secret, format!("basic:{USER}:{DAV_SECRET}")).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
        world.make_dir("dav");
        server.up();
        server
    }

    /// Returns the server's data directory.
    pub fn dir(&self) -> PathBuf {
        self.world.path("dav")
    }

    /// Starts the process and waits until it accepts connections.
    pub fn up(&mut self) {
        assert!(self.child.is_none(), "the server is already running");
        let at = format!("127.0.0.1:{}", self.port);
        let dir = self.dir();
        let mut command = match self.kind {
            DavKind::Rclone => {
                let mut command = self.world.command("rclone");
                command.env("RCLONE_USER", USER).env("RCLONE_PASS", DAV_SECRET);
                command.args(["serve", "webdav", "--addr", &at]).arg(dir);
                command
            }
            DavKind::Apache => {
                let mut command = self.world.command("apache2");
                command.args(["-X", "-f"]).arg(self.apache());
                command
            }
            DavKind::Sabre => {
                let script = self.world.path("sabre.php");
                fs::write(&script, SABRE).unwrap();
                let mut command = self.world.command("php");
                command.env("DAV_ROOT", dir).args(["-S", &at]).arg(script);
                command
            }
        };

        let log = self.world.path("dav.log");
        let log = fs::File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
        let port = self.port;
        wait_until("the server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Writes Apache's configuration and returns its path. When started as root, Apache switches to
    /// `nobody`, which needs access to the data directory.
    fn apache(&self) -> PathBuf {
        let home = self.world.path("");
        let dir = self.dir();
        if rustix::process::geteuid().is_root() {
            fs::set_permissions(&home, fs::Permissions::from_mode(0o711)).unwrap();
            std::os::unix::fs::chown(&dir, Some(65534), Some(65534)).unwrap();
        }

        let modules = ["mpm_event", "authn_core", "authz_core", "dav", "dav_fs"]
            .map(|name| format!("LoadModule {name}_module modules/mod_{name}.so"))
            .join("\n");
        let text = format!(
            "ServerRoot /usr/lib/apache2\n{modules}\nListen 127.0.0.1:{port}\nServerName localhost\n\
             User nobody\nGroup nogroup\nPidFile {home}/apache.pid\nErrorLog {home}/dav.log\n\
             DavLockDB {dir}/.lock\nDocumentRoot {dir}\n\
             <Directory {dir}>\nDav On\nRequire all granted\n</Directory>\n",
            port = self.port,
            home = home.display().to_string().trim_end_matches('/'),
            dir = dir.display(),
        );

        let path = self.world.path("apache.conf");
        fs::write(&path, text).unwrap();
        path
    }

    /// Kills the server without a clean shutdown.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a backend URL for `folder`. Extra settings in `more` start with `&`.
    pub fn url(&self, folder: &str, more: &str) -> String {
        self.url_by(self.port, folder, more)
    }

    /// Like [`Self::url`], but connects through `port`.
    pub fn url_by(&self, port: u16, folder: &str, more: &str) -> String {
        let auth = match self.kind {
            DavKind::Rclone => format!("&auth=file:{}", self.world.path("dav-secret").display()),
            DavKind::Apache | DavKind::Sabre => String::new(),
        };
        format!("webdav://127.0.0.1:{port}/{folder}?durable=1{auth}{more}")
    }
}

impl Drop for DavServer<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait().map(drop)).unwrap_or_default();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.world.path("dav.log")).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("{:?}, the last first: {tail:#?}", self.kind);
        }
    }
}
