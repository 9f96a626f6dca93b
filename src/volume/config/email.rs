//! The settings of a `[[hooks]]` table that sends e-mail.
//!
//! Unless `tls` says otherwise, the connection is encrypted. The one exception is a server on this
//! machine with no login, no `ca`, and a URL that does not imply TLS. The password is never in the
//! file, which names its source instead.

use std::net::IpAddr;
use std::path::PathBuf;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::path::parse_path;
use cairnfs_base::types::printable;
use lettre::message::{Mailbox, Mailboxes};
use reqwest::Url;

use super::hooks::HookConfig;

/// RFC 5321 requires every server to accept this many recipients.
const MAX_RECIPIENTS: usize = 100;
const IMPLICIT_TLS_PORT: u16 = 465;
const STARTTLS_PORT: u16 = 587;
const PLAINTEXT_PORT: u16 = 25;

/// The encryption of the connection to the SMTP server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SmtpTls {
    /// TLS from the first byte.
    Implicit,
    /// STARTTLS. Nothing is sent if the server does not offer it.
    StartTls,
    /// No encryption.
    None,
}

/// A validated e-mail hook.
#[derive(Debug, Clone)]
pub(crate) struct EmailConfig {
    /// Host name or IP address, without brackets.
    pub host: String,
    pub port: u16,
    pub tls: SmtpTls,
    /// A PEM file of certificate authorities to trust instead of the system's.
    pub ca: Option<PathBuf>,
    pub login: Option<SmtpLogin>,
    pub from: Mailbox,
    pub to: Vec<Mailbox>,
}

/// The credentials for the SMTP server.
#[derive(Debug, Clone)]
pub(crate) struct SmtpLogin {
    pub user: String,
    pub password: SecretSource,
}

impl EmailConfig {
    /// Validates an SMTP URL and the settings beside it. Errors never repeat the URL or the
    /// password, either of which may hold a secret by mistake.
    pub(super) fn parse(url: &str, hook: &HookConfig) -> Result<Self> {
        let url = parse_url(url)?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let is_loopback = host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());

        let login = parse_login(
            hook.user.as_deref().map(str::trim),
            hook.password.as_deref().map(str::trim),
        )?;
        let ca = hook.ca.as_deref().map(str::trim).map(parse_path).transpose();
        let ca = ca.map_err(|cause| usage(format!("a hook's `ca`: {cause}")))?;
        if ca.as_ref().is_some_and(|path| !path.is_absolute()) {
            return Err(usage("a hook's `ca` must be the absolute path of a PEM file"));
        }

        let is_plain_local = is_loopback && login.is_none() && ca.is_none();
        let default_tls = if is_plain_local { SmtpTls::None } else { SmtpTls::StartTls };
        let tls = parse_tls(hook.tls.as_deref().map(str::trim), &url, default_tls)?;
        if tls == SmtpTls::None && login.is_some() && !is_loopback {
            return Err(usage(format!(
                "tls = \"none\" would send the password to {host} unencrypted; remove `tls`"
            )));
        }
        if tls == SmtpTls::None && ca.is_some() {
            return Err(usage("a hook's `ca` has no effect with tls = \"none\"; remove one"));
        }

        let port = url.port().unwrap_or(match tls {
            SmtpTls::Implicit => IMPLICIT_TLS_PORT,
            SmtpTls::StartTls => STARTTLS_PORT,
            SmtpTls::None => PLAINTEXT_PORT,
        });

        let from = hook
            .from
            .as_deref()
            .map(str::trim)
            .ok_or_else(|| usage("an e-mail hook needs `from`, the sender's address"))?;
        let to = parse_recipients(hook.to.as_deref().unwrap_or_default())?;

        let Ok([from]) = <[Mailbox; 1]>::try_from(parse_mailboxes("from", from)?) else {
            return Err(usage("a hook's `from` must be one address"));
        };
        Ok(Self { host, port, tls, ca, login, from, to })
    }

    /// Returns `HOST:PORT`, for messages.
    pub fn server(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

/// Parses a URL that names a host and optionally a port, and nothing else.
fn parse_url(text: &str) -> Result<Url> {
    if text.contains('@') {
        return Err(usage(
            "a hook's `smtp` must not contain credentials; use `user` and `password`",
        ));
    }

    let is_server = |url: &Url| {
        url.host_str().is_some_and(|host| !host.is_empty())
            && matches!(url.path(), "" | "/")
            && url.query().is_none()
            && url.fragment().is_none()
            && url.port() != Some(0)
    };
    Url::parse(text).ok().filter(is_server).ok_or_else(|| usage(SMTP_URL_FORM))
}

/// Parses the `tls` setting. If it is absent, `smtps://` and port 465 select implicit TLS, and any
/// other URL gets `default`.
fn parse_tls(setting: Option<&str>, url: &Url, default: SmtpTls) -> Result<SmtpTls> {
    let is_smtps = url.scheme() == "smtps";
    match setting.map(str::to_ascii_lowercase).as_deref() {
        Some("implicit") => Ok(SmtpTls::Implicit),
        Some("starttls" | "none") if is_smtps => {
            Err(usage("smtps:// means implicit TLS; remove `tls`, or use smtp://"))
        }
        Some("starttls") => Ok(SmtpTls::StartTls),
        Some("none") => Ok(SmtpTls::None),
        Some(_) => Err(usage("a hook's `tls` must be \"starttls\", \"implicit\" or \"none\"")),
        None if is_smtps || url.port() == Some(IMPLICIT_TLS_PORT) => Ok(SmtpTls::Implicit),
        None => Ok(default),
    }
}

fn parse_recipients(entries: &[String]) -> Result<Vec<Mailbox>> {
    let list = entries.join("\n");
    let list = list.trim();
    if list.is_empty() {
        return Err(usage("an e-mail hook needs `to`, a list of recipients"));
    }

    let mut recipients = Vec::new();
    for text in list.lines() {
        recipients.extend(parse_mailboxes("to", text)?);
    }
    if recipients.len() > MAX_RECIPIENTS {
        return Err(usage(format!("a hook's `to` can have at most {MAX_RECIPIENTS} recipients")));
    }
    Ok(recipients)
}

/// The error for a value of `smtp` that names no server.
pub(super) const SMTP_URL_FORM: &str =
    "a hook's `smtp` must be smtp://HOST[:PORT] or smtps://HOST[:PORT]";

/// Parses `user` and `password`, which must be set together. `password` says where the secret is
/// kept, and is never the secret itself.
fn parse_login(user: Option<&str>, password: Option<&str>) -> Result<Option<SmtpLogin>> {
    let (user, password) = match (user, password) {
        (None, None) => return Ok(None),
        (Some(user), Some(password)) if !user.is_empty() => (user, password),
        _ => return Err(usage("an e-mail hook needs both `user` and `password`, or neither")),
    };

    let source = SecretSource::parse(password).ok_or_else(|| {
        usage("keep the SMTP password out of cairn.toml; use file:/PATH, env:NAME or command:TEXT")
    })?;
    let password = match source {
        SecretSource::File(path) => match parse_path(&path.to_string_lossy()) {
            Ok(path) if path.is_absolute() => SecretSource::File(path),
            _ => return Err(usage("a hook's password file needs an absolute path: file:/PATH")),
        },
        other => other,
    };
    Ok(Some(SmtpLogin { user: user.to_owned(), password }))
}

/// Parses one or more addresses, separated by commas.
fn parse_mailboxes(key: &str, text: &str) -> Result<Vec<Mailbox>> {
    let text = text.trim();
    let mailboxes = text.parse::<Mailboxes>().map(Vec::<Mailbox>::from).unwrap_or_default();
    // Addresses outside ASCII need the SMTPUTF8 extension, which many relays lack.
    let is_ascii = mailboxes.iter().all(|mailbox| mailbox.email.to_string().is_ascii());
    if mailboxes.is_empty() || !is_ascii || text.contains(char::is_control) {
        return Err(usage(format!(
            "a hook's `{key}` has `{}`, which is not an ASCII e-mail address; write \
             \"me@example.org\" or \"Name <me@example.org>\", with commas between recipients",
            printable(text)
        )));
    }
    Ok(mailboxes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: &str =
        "from = 'Cairn <c@example.org>'\nto = ['a@example.org', 'b@example.org']";
    const LOGIN: &str = "user = 'me'\npassword = 'env:PASSWORD'";

    fn parse(keys: &str) -> Result<EmailConfig, String> {
        let hook: HookConfig = toml::from_str(&format!("on = ['cost']\n{keys}"))
            .map_err(|error: toml::de::Error| error.message().to_owned())?;
        hook.check()?;
        assert_eq!(toml::from_str::<HookConfig>(&toml::to_string(&hook).unwrap()).unwrap(), hook);
        Ok(hook.email().unwrap()?)
    }

    #[test]
    fn only_loopback_is_unencrypted_by_default() {
        for (smtp, more, tls, server) in [
            ("smtp://mail.example.org", "", SmtpTls::StartTls, "mail.example.org:587"),
            (" mail.example.org:25 ", "", SmtpTls::StartTls, "mail.example.org:25"),
            ("mail.example.org:465", "", SmtpTls::Implicit, "mail.example.org:465"),
            ("SMTPS://mail.example.org/", LOGIN, SmtpTls::Implicit, "mail.example.org:465"),
            ("smtp://mail.example.org", "tls = 'None'", SmtpTls::None, "mail.example.org:25"),
            ("localhost", "", SmtpTls::None, "localhost:25"),
            ("smtp://[::1]:2525", "", SmtpTls::None, "[::1]:2525"),
            ("smtp://127.0.0.1", LOGIN, SmtpTls::StartTls, "127.0.0.1:587"),
            ("smtp://localhost.example.org", "", SmtpTls::StartTls, "localhost.example.org:587"),
        ] {
            let email = parse(&format!("smtp = '{smtp}'\n{ADDRESSES}\n{more}")).unwrap();
            assert_eq!((email.tls, email.server().as_str(), email.to.len()), (tls, server, 2));
        }
    }

    #[test]
    fn recipients_may_be_separated_by_commas() {
        let keys = "smtp = 'host'\nfrom = 'a@x.org'\nto = 'a@x.org, \"Doe, Jo\" <b@x.org>'";
        let to: Vec<String> =
            parse(keys).unwrap().to.iter().map(|to| to.email.to_string()).collect();
        assert_eq!(to, ["a@x.org", "b@x.org"]);
    }

    #[test]
    fn invalid_settings_are_rejected_without_secrets() {
        let remote = format!("smtp = 'smtp://mail.example.org'\n{ADDRESSES}");
        for (keys, expected) in [
            (
                format!("smtp = 'smtp://me:hidden@host'\n{ADDRESSES}"),
                "must not contain credentials",
            ),
            (format!("smtp = 'smtp://host?password=hidden'\n{ADDRESSES}"), "smtp://HOST[:PORT]"),
            (format!("smtp = 'https://host'\n{ADDRESSES}"), "smtp://HOST[:PORT]"),
            (format!("smtp = 'smtps://host'\ntls = 'none'\n{ADDRESSES}"), "implicit TLS"),
            (format!("{remote}\nuser = 'me'\npassword = 'hidden'"), "file:/PATH"),
            (format!("{remote}\nuser = 'me'"), "both `user` and `password`"),
            (format!("{remote}\n{LOGIN}\ntls = 'none'"), "unencrypted"),
            (format!("{remote}\ntls = 'opportunistic'"), "\"starttls\""),
            (format!("{remote}\nca = 'ca.pem'"), "absolute path"),
            (format!("{remote}\ncommand = ['/x']"), "only one of"),
            (format!("{remote}\nheaders = {{ A = 'b' }}"), "require a webhook"),
            (ADDRESSES.to_owned(), "requires `smtp`"),
            ("smtp = 'host'\nto = 'a@example.org'".to_owned(), "needs `from`"),
            ("smtp = 'host'\nfrom = 'a@example.org'\nto = []".to_owned(), "needs `to`"),
            ("smtp = 'host'\nfrom = 'a@example.org'\nto = 'root'".to_owned(), "`root`"),
            ("smtp = 'host'\nfrom = 'a@x.org'\nto = 'a@x.org b@x.org'".to_owned(), "commas"),
            ("smtp = 'host'\nfrom = 'a@x.org, b@x.org'\nto = 'a@x.org'".to_owned(), "one address"),
        ] {
            let error = parse(&keys).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hidden"), "{keys}: {error}");
        }
    }
}
