//! The machines of a cluster, and the settings and scripts that each of them gets.
//!
//! `cairn cluster certs` writes one folder per machine, with its certificates, the environment file
//! of its etcd member, and scripts that mount the cluster and run `etcdctl`. [`Layout`] generates
//! the texts. They name files by the paths that they have once the folder is installed.

use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Result, not_found, usage};
use cairnfs_base::types::{printable, shell_word};
use serde::{Deserialize, Serialize};

use super::machine::Machine;

/// The list of a cluster's machines. It is stored beside the authority's key, so that a later run
/// can add a machine.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Layout {
    pub cluster: String,
    /// Set if the whole cluster runs on this host: the directory in which the folders were written,
    /// and from which they are used.
    pub in_place: Option<PathBuf>,
    /// In the order in which they became members of etcd.
    pub machines: Vec<Machine>,
}

/// Quotes a value for both systemd's `EnvironmentFile=` and a shell.
fn quoted(path: &Path) -> String {
    let escape = |c: char| if "\"\\$`".contains(c) { format!("\\{c}") } else { c.into() };
    format!("\"{}\"", path.to_string_lossy().chars().map(escape).collect::<String>())
}

impl Layout {
    /// Removes the machine called `name`. Fails if there is none.
    pub fn remove(&mut self, name: &str) -> Result<()> {
        let position = self.machines.iter().position(|machine| machine.name == name);
        let position = position.ok_or_else(|| {
            let names: Vec<&str> =
                self.machines.iter().map(|member| member.name.as_str()).collect();
            not_found(format!(
                "the cluster has no machine `{}`; its machines: {}",
                printable(name),
                names.join(", ")
            ))
        })?;
        self.machines.remove(position);
        Ok(())
    }

    /// Adds a machine, and returns `false` if it is listed already. Fails if it shares a name or a
    /// port with a different machine.
    pub fn add(&mut self, machine: Machine) -> Result<bool> {
        let clashes =
            |listed: &&Machine| listed.name == machine.name || listed.shares_port_with(&machine);
        match self.machines.iter().find(clashes) {
            None => self.machines.push(machine),
            Some(listed) if *listed == (Machine { joins: listed.joins, ..machine }) => {
                return Ok(false);
            }
            Some(listed) => {
                return Err(usage(format!(
                    "the cluster already has the machine {}={}",
                    listed.name,
                    listed.endpoint(listed.client_port)
                ))
                .with_hint(format!(
                    "give each machine its own name and address; to replace that one, add \
                     --remove {}",
                    listed.name
                )));
            }
        }

        Ok(true)
    }

    /// Returns the path of a machine's folder once it is installed on that machine.
    pub fn install_dir(&self, machine: &Machine) -> PathBuf {
        match &self.in_place {
            Some(dir) => dir.join(&machine.name),
            None => Path::new("/etc/cairn").join(&self.cluster),
        }
    }

    /// Returns the members that etcd has once `machine` is one of them: the founding members, and
    /// those that joined no later than `machine`.
    fn initial_cluster(&self, machine: &Machine) -> String {
        let position = self.machines.iter().position(|member| member == machine).unwrap_or(0);
        let mut members = Vec::new();
        for (index, member) in self.machines.iter().enumerate() {
            if !member.joins || index <= position {
                members.push(format!("{}={}", member.name, member.peer_url()));
            }
        }
        members.join(",")
    }

    /// Returns the environment file that configures a machine's etcd member.
    pub fn etcd_settings(&self, machine: &Machine) -> String {
        let folder = self.install_dir(machine);
        let data = match self.in_place {
            Some(_) => folder.join("etcd-data"),
            None => Path::new("/var/lib/etcd").join(format!("cairn-{}", self.cluster)),
        };

        let state = if machine.joins { "existing" } else { "new" };
        let mut lines = vec![
            format!(
                "# The etcd member of {}. On Debian, copy this to /etc/default/etcd.",
                machine.name
            ),
            format!("ETCD_NAME={}", machine.name),
            format!("ETCD_DATA_DIR={}", quoted(&data)),
            format!("ETCD_LISTEN_CLIENT_URLS={}", machine.listen_url(machine.client_port)),
            format!("ETCD_ADVERTISE_CLIENT_URLS={}", machine.client_url()),
            format!("ETCD_LISTEN_PEER_URLS={}", machine.listen_url(machine.peer_port)),
            format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", machine.peer_url()),
            format!("ETCD_INITIAL_CLUSTER={}", self.initial_cluster(machine)),
            format!("ETCD_INITIAL_CLUSTER_STATE={state}"),
            format!("ETCD_INITIAL_CLUSTER_TOKEN=cairn-{}", self.cluster),
            "# Without it, etcd 3.4 can take several seconds longer to replace its own leader."
                .into(),
            "ETCD_PRE_VOTE=true".into(),
            "# Both ports accept only the certificates of this cluster.".into(),
        ];

        for prefix in ["ETCD", "ETCD_PEER"] {
            lines.extend([
                format!("{prefix}_CERT_FILE={}", quoted(&folder.join("etcd.pem"))),
                format!("{prefix}_KEY_FILE={}", quoted(&folder.join("etcd.key"))),
                format!("{prefix}_TRUSTED_CA_FILE={}", quoted(&folder.join("ca.pem"))),
                format!("{prefix}_CLIENT_CERT_AUTH=true"),
            ]);
        }

        lines.join("\n") + "\n"
    }

    /// Returns the value of `--cluster` for a machine: every etcd member, and its own TLS files.
    fn cluster_url(&self, machine: &Machine) -> String {
        let members: Vec<String> =
            self.machines.iter().map(|member| member.endpoint(member.client_port)).collect();
        let folder = self.install_dir(machine);
        let mut settings = Vec::new();
        for (key, file) in [("ca", "ca.pem"), ("cert", "node.pem"), ("key", "node.key")] {
            let path = folder.join(file);
            let encoded = url::form_urlencoded::byte_serialize(path.as_os_str().as_encoded_bytes());
            settings.push(format!("{key}={}", encoded.collect::<String>().replace("%2F", "/")));
        }

        // A node is named after its host by default, so nodes on one host need explicit names.
        if self.in_place.is_some() {
            settings.push(format!("node={}", machine.name));
        }
        format!("etcd+https://{}/{}?{}", members.join(","), self.cluster, settings.join("&"))
    }

    /// Returns the shell script with which a machine mounts the cluster.
    pub fn mount_script(&self, machine: &Machine) -> String {
        let url = self.cluster_url(machine);
        format!(
            "#!/bin/sh\n\
             # Mounts the cluster {cluster}. It takes the arguments of `cairn mount`:\n\
             #   sh mount.sh MOUNTPOINT --volume VOLUME --store STORE\n\
             # The same in /etc/fstab:\n\
             #   VOLUME MOUNTPOINT cairn _netdev,nosuid,nodev,cluster=\"{url}\",store=STORE 0 0\n\
             url={quoted}\n\
             exec \"${{CAIRN:-cairn}}\" mount -o nosuid,nodev --cluster \"$url${{CLUSTER_SETTINGS:+&$CLUSTER_SETTINGS}}\" \"$@\"\n",
            cluster = self.cluster,
            quoted = shell_word(&url),
        )
    }

    /// Returns the shell script that runs `etcdctl` with a machine's certificate.
    pub fn etcdctl_script(&self, machine: &Machine) -> String {
        let folder = self.install_dir(machine);
        let file = |name: &str| quoted(&folder.join(name));
        let members: Vec<String> = self.machines.iter().map(Machine::client_url).collect();
        format!(
            "#!/bin/sh\n\
             # Runs etcdctl on the cluster {}, as in: sh etcdctl.sh member list\n\
             exec etcdctl --endpoints {} \\\n    --cacert {} --cert {} --key {} \"$@\"\n",
            self.cluster,
            shell_word(&members.join(",")),
            file("ca.pem"),
            file("node.pem"),
            file("node.key"),
        )
    }
}
