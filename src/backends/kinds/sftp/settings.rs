//! Parses `sftp://USER@HOST:PORT/folder` and builds the `ssh` command for it.
//!
//! The URL never contains secrets. Authentication is left to `ssh`, which uses its own keys, agent,
//! known hosts and `~/.ssh/config`, including aliases and jump hosts.

use std::path::PathBuf;
use std::process::Command;

use cairnfs_base::types::error::{Result, usage};
use percent_encoding::percent_decode_str;
use url::{Host, Url};

use crate::http::client;
use crate::http::rejections::Login;
use crate::settings::flag;

const USAGE: &str = "write sftp://USER@HOST/folder, or sftp://HOST/~/folder for a folder in the \
                     user's home directory";
/// Explains in error messages why a password or `auth=` is not accepted.
pub(crate) const AUTH_HELP: &str =
    "nothing: SSH finds keys and agents by itself, or write identity=/path/of/key";
const DEFAULT_PORT: u16 = 22;
/// Connection timeout in seconds.
const CONNECT_TIMEOUT_S: u32 = 5;
/// Keepalive interval in seconds. `ssh` disconnects after three intervals without a response.
const KEEPALIVE_S: u32 = 10;
/// The options that override the user's SSH configuration for every connection.
const FIXED_OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "LogLevel=ERROR",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "PermitLocalCommand=no",
    "RequestTTY=no",
    // Do not multiplex: another process could close a shared connection.
    "ControlMaster=no",
    "ControlPath=none",
];

/// Settings parsed from the URL of an SFTP backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SftpSettings {
    user: Option<String>,
    /// A host name, an IP address, or an alias from the SSH configuration. It keeps its case,
    /// because `Host` patterns are case-sensitive.
    host: String,
    port: Option<u16>,
    /// An absolute path, or a path relative to the remote user's home directory.
    folder: String,
    /// The private key file.
    identity: Option<PathBuf>,
    /// The SSH configuration file, which replaces the user's and the system's.
    config: Option<PathBuf>,
    known_hosts: Option<PathBuf>,
    /// `durable=1`: accept a server that cannot flush.
    pub(super) durable: bool,
}

/// Returns whether `text` consists of letters, digits and the characters in `extra`, and cannot be
/// mistaken for an option of `ssh`.
fn is_plain(text: &str, extra: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || extra.contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(plain)
}

/// Parses the value of the setting `key` as an absolute path that `ssh` will take literally.
fn parse_file_path(key: &str, value: &str) -> Result<PathBuf> {
    let path = PathBuf::from(value);
    // ssh(1) expands `%` and `~` in some options.
    if !path.is_absolute() || value.contains(['%', '"', '$']) {
        return Err(usage(format!("{key}={value}: use an absolute path")));
    }
    Ok(path)
}

/// Returns whether `folder` is a normalized path to a directory other than the root or the home
/// directory.
fn is_dedicated_folder(folder: &str) -> bool {
    let relative = folder.strip_prefix('/').unwrap_or(folder);
    folder != "/~"
        && relative.split('/').all(|part| !matches!(part, "" | "." | ".."))
        && !folder.chars().any(char::is_control)
}

impl SftpSettings {
    /// Parses the user, host, port and directory.
    pub(crate) fn of(url: &Url) -> Result<Self> {
        if url.password().is_some() {
            return Err(usage(
                "passwords are not allowed in a URL, because process lists, logs and the \
                 volume's metadata expose it, and SSH accepts them only interactively: use a key, \
                 which SSH finds by itself or from identity=/path/of/key; change the exposed \
                 password",
            ));
        }

        let user = Some(url.username()).filter(|user| !user.is_empty());
        if let Some(user) = user.filter(|user| !is_plain(user, "-_.+")) {
            return Err(usage(format!("`{user}` is not a valid user name: {USAGE}")));
        }

        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        if !is_plain(host, "-_.:") {
            return Err(usage(USAGE));
        }

        let path = percent_decode_str(url.path()).decode_utf8();
        let path = path.map_err(|_| usage("the folder name must be valid UTF-8"))?;
        let path = path.trim_end_matches('/');
        let folder = path.strip_prefix("/~/").unwrap_or(path);
        if !is_dedicated_folder(folder) {
            return Err(usage(format!("specify a dedicated folder: {USAGE}")));
        }

        Ok(Self {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port: url.port(),
            folder: folder.to_owned(),
            identity: None,
            config: None,
            known_hosts: None,
            durable: false,
        })
    }

    /// Applies a URL parameter. Returns `None` if `key` is not an SFTP setting.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        let field = match key {
            "identity" => &mut self.identity,
            "config" => &mut self.config,
            "known_hosts" => &mut self.known_hosts,
            "durable" => return Some(flag(key, value).map(|enabled| self.durable = enabled)),
            _ => return None,
        };
        Some(parse_file_path(key, value).map(|path| *field = Some(path)))
    }

    pub(super) fn folder(&self) -> &str {
        &self.folder
    }

    /// Returns the host name, address or alias, in lower case.
    pub(crate) fn host(&self) -> String {
        self.host.to_ascii_lowercase()
    }

    /// Returns whether the host is a loopback address.
    pub(crate) fn is_loopback(&self) -> bool {
        let address = self.host.parse().map(Host::Ipv6);
        client::is_loopback(Some(address.unwrap_or(Host::Domain(&self.host()))))
    }

    /// Returns the last path component, used as the default backend ID.
    pub(crate) fn folder_name(&self) -> &str {
        self.folder.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the failure domain, which groups backends that can fail together. All backends on
    /// one host share it.
    pub(crate) fn failure_domain(&self) -> String {
        format!("host:{}", if self.is_loopback() { "localhost".to_owned() } else { self.host() })
    }

    /// Returns whether both settings refer to the same directory. Home-relative paths match only
    /// for the same user.
    pub(crate) fn is_same_directory(&self, other: &Self) -> bool {
        let port = |settings: &Self| settings.port.unwrap_or(DEFAULT_PORT);
        let is_absolute = self.folder.starts_with('/');
        self.failure_domain() == other.failure_domain()
            && port(self) == port(other)
            && self.folder == other.folder
            && (is_absolute || self.user == other.user)
    }

    /// Formats the URL for display, without parameters.
    pub(super) fn location(&self) -> String {
        let host =
            if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        let home = if self.folder.starts_with('/') { "" } else { "/~/" };
        format!("sftp://{user}{host}{port}{home}{}", self.folder)
    }

    /// Builds the `ssh` command that starts the SFTP subsystem. It never prompts: missing
    /// credentials or an unknown host key make it fail (`BatchMode` in ssh(1)).
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new("ssh");
        if let Some(config) = &self.config {
            command.arg("-F").arg(config);
        }

        for option in self.ssh_options() {
            command.arg("-o").arg(option);
        }

        if let Some(user) = &self.user {
            command.arg("-l").arg(user);
        }

        if let Some(port) = self.port {
            command.arg("-p").arg(port.to_string());
        }
        command.args(["-s", "--", &self.host, "sftp"]);
        command
    }

    /// Returns the values for the `-o` arguments of `ssh`.
    fn ssh_options(&self) -> Vec<String> {
        let mut options = Vec::from(FIXED_OPTIONS.map(str::to_owned));
        options.push(format!("ConnectTimeout={CONNECT_TIMEOUT_S}"));
        options.push(format!("ServerAliveInterval={KEEPALIVE_S}"));

        if let Some(identity) = &self.identity {
            options.push("IdentitiesOnly=yes".to_owned());
            options.push(format!("IdentityFile=\"{}\"", identity.display()));
        }
        if let Some(known_hosts) = &self.known_hosts {
            options.push(format!("UserKnownHostsFile=\"{}\"", known_hosts.display()));
        }
        options
    }

    /// Returns the identity under which a rejected login is remembered. It covers the content of
    /// the key and configuration files that the URL names, so that correcting one allows a new
    /// attempt. It cannot cover the keys of an agent.
    pub(super) fn login(&self) -> Login {
        let server = format!("sftp {:?} {} {:?}", self.user, self.host, self.port);
        // A read error is ignored here, because `ssh` itself reports it.
        let files = self.identity.iter().chain(&self.config);
        let secret: Vec<u8> =
            files.flat_map(|path| std::fs::read(path).unwrap_or_default()).collect();
        Login::new(&server, &secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_gets_the_alias_as_typed() {
        let settings = SftpSettings::of(&"sftp://MyNas/srv".parse().unwrap()).unwrap();
        assert!(settings.command().get_args().any(|word| word == "MyNas"));
        assert_eq!(settings.failure_domain(), "host:mynas");
    }
}
