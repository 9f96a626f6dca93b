//! `cairn token`, `cairn open`, and `--http` of `cairn mount`.
//!
//! A mount can serve an HTTP API and a dashboard. A client of the API authenticates with a token,
//! whose role limits what it may do. `cairn open` prints a link that signs a browser in.

use std::net::SocketAddr;
use std::time::Duration;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::address::parse_listen_address;
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::input::word::keyword;
use cairnfs_base::types::printable;
use cairnfs_volume::protocol::auth::{CreateToken, ListTokens, RevokeToken, Role, TokenSummary};
use cairnfs_volume::protocol::operations::daemon::OpenDashboard;
use cairnfs_volume::protocol::request::Request;
use clap::{Args, Subcommand};

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::{Output, or_dash};
use super::table::Table;

/// HTTP options of a mount.
#[derive(Debug, Default, Args)]
pub(super) struct Http {
    /// Serve the API and dashboard on this address, such as 127.0.0.1:7182 (see `cairn open`).
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address)]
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
        #[arg(long, default_value = "viewer", value_parser = |text: &str| keyword(text).parse::<Role>())]
        role: Role,
        /// Token lifetime, such as 90d (default: valid until revoked).
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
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
    #[command(visible_aliases = ["rm", "remove"])]
    Revoke {
        /// Token name.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
}

fn call<R: Request>(target: MountOrVolume, request: &R, output: &Output) -> Result<R::Response> {
    Target::of_volume_or_path(target.mountpoint, target.volume)?.call(request, output)
}

fn token_table(tokens: &[TokenSummary]) -> Vec<String> {
    let mut table = Table::new(&["NAME", "ROLE", "USER", "CREATED", "EXPIRES"]);
    for token in tokens {
        table.row(vec![
            printable(&token.name),
            token.role.as_str().to_owned(),
            or_dash(token.user.as_ref()),
            local_time(&token.created),
            token.expires.as_deref().map_or_else(|| "never".into(), local_time),
        ]);
    }

    table.lines()
}

pub(super) fn token(verb: TokenVerb, output: &Output) -> Result<()> {
    match verb {
        TokenVerb::Create { name, target, role, lasts, user } => {
            let lasts_s = lasts.map(|lasts| lasts.as_secs());
            let summary = format!("created the {} token \"{}\"", role.as_str(), printable(&name));
            let created = call(target, &CreateToken { name, role, lasts_s, user }, output)?;
            output.text(&created, "token");
            output.note(&format!("{summary}; save it now, because it will not be shown again"));
        }
        TokenVerb::Ls { target } => {
            let list = call(target, &ListTokens {}, output)?;
            if list.tokens.is_empty() {
                output.lines(&list, &[]);
                output.note("no tokens; create one with `cairn token create NAME`");
            } else {
                output.lines(&list, &token_table(&list.tokens));
            }
        }
        TokenVerb::Revoke { name, target } => {
            let text = format!("Revoked token \"{}\".", printable(&name));
            output.sentence(&call(target, &RevokeToken { name }, output)?, &text);
        }
    }

    Ok(())
}

pub(super) fn open(target: MountOrVolume, output: &Output) -> Result<()> {
    output.text(&call(target, &OpenDashboard {}, output)?, "url");
    output.note("open this link within five minutes; it signs in one browser");
    Ok(())
}
