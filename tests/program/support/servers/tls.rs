//! TLS termination for test servers that only support plain connections.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};

use crate::support::{World, cannot_run, free_port, wait_until};

/// A stunnel process that terminates TLS in front of a server, as a reverse proxy would.
pub struct TlsFront {
    port: u16,
    child: Child,
}

impl TlsFront {
    /// Starts stunnel for the server on loopback port `server`.
    pub fn start(world: &World, server: u16, cert: &Path, key: &Path) -> Self {
        let port = free_port();
        let conf = world.path(&format!("stunnel-{port}.conf"));
        let cert = cert.display();
        let key = key.display();
        let log = conf.with_extension("log");
        let text = format!(
            "foreground = yes\npid =\nsyslog = no\noutput = {}\n[front]\ncert = {cert}\n\
             key = {key}\naccept = 127.0.0.1:{port}\nconnect = 127.0.0.1:{server}\n",
            log.display()
        );
        fs::write(&conf, text).unwrap();

        let mut command = world.command("stunnel");
        command.arg(&conf).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let Ok(child) = command.spawn() else {
            cannot_run("stunnel is not in the PATH (apt-get install stunnel4)");
        };
        let front = Self { port, child };
        wait_until("stunnel is up", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        front
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for TlsFront {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait().map(drop)).unwrap_or_default();
    }
}
