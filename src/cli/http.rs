//! `cairn token`, `cairn open`, and `--http` of `cairn mount`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use crate::protocol::auth::Role;
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;
use crate::protocol::released::tokens::TokenCommand;

/// HTTP options of a mount.
#[derive(Debug, Default, Args)]
pub(super) struct Http {
    /// Serve the API and dashboard on this address, such as 127.0.0.1:7182 (see `cairn open`).
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub http: Option<SocketAddr>,
}

#[derive(Debug, Subcommand)]
pub(super) enum TokenVerb {
    /// Create a token. It is printed only once.
    #[command(
        after_help = "Examples:\n  cairn token create grafana ~/data\n  cairn token create ann --role admin --user ann --lasts 90d --volume ~/volume\n  curl -H \"Authorization: Bearer $TOKEN\" http://127.0.0.1:7182/api/health\n\nRoles: viewer can see everything except file contents; operator can also heal, verify, pause and\nread files; admin has full access."
    )]
    Create {
        /// Name of the token's holder, as recorded in the audit log.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
        /// Role to grant: viewer, operator or admin.
        #[arg(long, default_value = "viewer")]
        role: Role,
        /// Token lifetime, such as 90d (default: valid until revoked).
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        lasts: Option<Duration>,
        /// Limit the token to the files and names that this local user can access. Without it,
        /// every role sees all names, an operator reads public files, and an admin all files.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// List tokens.
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Revoke a token immediately.
    Revoke {
        /// Token name.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
}

fn send(target: MountOrVolume, command: &Command, output: &Output) -> Result<Value, Failure> {
    Target::of_volume_or_path(target.mountpoint, target.volume)?.send(command, output)
}

pub(super) fn token(verb: TokenVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create { name, target, role, lasts, user } => {
            let lasts_s = lasts.map(|lasts| lasts.as_secs());
            let token = TokenCommand::Create { name, role, lasts_s, user };
            let value = send(target, &Command::Token { token }, output)?;
            output.text(&value, "token");
            output.note("this is the only time that it is shown");
        }
        TokenVerb::Ls { target } => {
            let value = send(target, &Command::Token { token: TokenCommand::List }, output)?;
            let tokens = value["tokens"].as_array().map_or(&[][..], Vec::as_slice);
            let text = |token: &Value, key: &str| token[key].as_str().unwrap_or("never").to_owned();
            let line = |token| {
                let [name, role] = ["name", "role"].map(|key| text(token, key));
                let (created, expires) = (text(token, "created"), text(token, "expires"));
                let user = token["user"].as_str().map_or(String::new(), |u| format!(", as {u}"));
                format!("{name:24} {role:8} made {created}, ends {expires}{user}")
            };
            output.lines(&value, &tokens.iter().map(line).collect::<Vec<_>>());
            if tokens.is_empty() {
                output.note("there is no token; `cairn token create NAME` makes one");
            }
        }
        TokenVerb::Revoke { name, target } => {
            let token = TokenCommand::Revoke { name };
            output.fields(&send(target, &Command::Token { token }, output)?, &["name"]);
        }
    }
    Ok(())
}

pub(super) fn open(target: MountOrVolume, output: &Output) -> Result<(), Failure> {
    let value = send(target, &Command::Open, output)?;
    output.text(&value, "url");
    Ok(())
}
