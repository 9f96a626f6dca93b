//! Finds the secrets in a URL, so that it can be refused and quoted without them.
//!
//! A pasted password may contain the characters that end a URL's *authority*, the part with the
//! login, the host and the port: many AWS secret keys have a `/`. A URL parser then takes the
//! user for the host, and the password for a path or a setting. So the text is examined before it
//! is parsed. A `:` that no port follows, with an `@` anywhere after it, starts a password.

use std::borrow::Cow;

use cairnfs_base::runtime::{SecretSource, is_secret_name};
use cairnfs_base::types::input::word::keyword;
use url::Url;

use super::table::{kind_for_scheme, unknown_scheme_error};
use crate::http::client::secret_in_url_error;

const SCHEME_END: &str = "://";

/// A URL in a text, which may be a list of options or another URL.
struct FoundUrl<'t> {
    scheme: &'t str,
    /// The position of the scheme in the text.
    start: usize,
    /// All the text after `://`.
    rest: &'t str,
}

/// Returns the URLs that begin `text` or one of its values. Those in the `command:` of a secret
/// source are the command's own business.
fn urls_in(text: &str) -> impl Iterator<Item = FoundUrl<'_>> {
    let searched = &text[..text.find("command:").unwrap_or(text.len())];
    searched.match_indices(SCHEME_END).filter_map(move |(end, _)| {
        let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
        let before = text[..end].trim_end_matches(is_in_scheme);
        let begins_value = before.trim().is_empty() || before.ends_with(['=', ',', '"']);

        // Among mount options, one for systemd may follow: `x-systemd.after=wg-quick@wg0.service`.
        let rest = &text[end + SCHEME_END.len()..];
        let rest = rest.split_once(",x-").map_or(rest, |(url, _)| url);
        begins_value.then(|| FoundUrl {
            scheme: &text[before.len()..end],
            start: before.len(),
            rest,
        })
    })
}

impl<'t> FoundUrl<'t> {
    /// Returns the text that a parser would take for the authority.
    fn authority(&self) -> &'t str {
        let is_value = self.start > 0;
        let ends_authority = |c: char| "/?#".contains(c) || (is_value && "&\"".contains(c));
        self.rest.split(ends_authority).next().unwrap_or(self.rest)
    }

    /// Returns each `HOST:PORT` of the authority. A cluster's URL has several.
    fn hosts_with_ports(&self) -> impl Iterator<Item = (&'t str, &'t str)> + use<'t> {
        let authority = self.authority();
        let hosts = authority.rsplit_once('@').map_or(authority, |(_, hosts)| hosts);
        // The colons inside the brackets of an IPv6 address do not introduce a port.
        hosts.split(',').filter_map(|host| match host.trim().strip_prefix('[') {
            Some(address) => address.split_once("]:"),
            None => host.trim().split_once(':'),
        })
    }

    fn has_password(&self) -> bool {
        let authority = self.authority();
        if authority.rsplit_once('@').is_some_and(|(login, _)| login.contains(':')) {
            return true;
        }

        let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
        self.rest[authority.len()..].contains('@')
            && self.hosts_with_ports().any(|(_, port)| !is_port(port))
    }

    /// Returns whether the URL may have a password that begins like a port, as in
    /// `me:1234/abc@host`. A host with a dot in its name is unlikely to be a user.
    fn may_have_password(&self) -> bool {
        let may_be_user = |host: &str| !host.contains(['.', ':']) && host != "localhost";
        // An `@` in the path of a local file belongs to that path.
        let paths = ["=/", "=file:", "=command:"].into_iter().filter_map(|at| self.rest.find(at));
        let before_paths = &self.rest[..paths.min().unwrap_or(self.rest.len())];

        before_paths.get(self.authority().len()..).is_some_and(|tail| tail.contains('@'))
            && self.hosts_with_ports().any(|(host, _)| may_be_user(host))
    }

    /// Returns whether a setting holds a secret instead of naming its source, as `?token=` does.
    fn has_secret_setting(&self) -> bool {
        let kind = kind_for_scheme(&self.scheme.to_ascii_lowercase());
        let query = self.rest.split_once('?').map_or("", |(_, query)| query);
        url::form_urlencoded::parse(query.as_bytes()).any(|(key, value)| {
            let key = keyword(&key);
            // A kind may give such a name another meaning. For a cluster, `key=` is a path.
            let is_declared = kind.is_some_and(|kind| kind.setting(&key).is_some())
                || (key == "key" && self.scheme.starts_with("etcd"));
            let value = value.trim().to_ascii_lowercase();
            let may_be_secret = !is_declared || key.ends_with("auth");
            may_be_secret && !value.is_empty() && is_secret_setting(&key, &value)
        })
    }

    /// Returns the URL with `***` for everything that may belong to its login.
    fn without_login(&self) -> String {
        let (login, address) = self.rest.rsplit_once('@').unwrap_or((self.rest, ""));
        // The last `@` may be in the value of a secret setting, whose end must not show either.
        let address = if login.contains('@') && login.contains('=') { "" } else { address };
        format!("{}{SCHEME_END}***@{address}", self.scheme)
    }
}

/// Returns whether `text` is a URL with a password, or has one as a value.
pub fn has_password(text: &str) -> bool {
    urls_in(text).any(|url| url.has_password())
}

/// Returns whether `text` is a URL with a password that a URL parser would not recognise as one.
pub fn has_unescaped_password(text: &str) -> bool {
    urls_in(text).next().is_some_and(|url| {
        url.has_password() && !Url::parse(text).is_ok_and(|url| url.password().is_some())
    })
}

/// Returns the scheme of the first URL in `text`, in lower case.
fn first_scheme(text: &str) -> String {
    urls_in(text).next().map(|url| url.scheme.to_ascii_lowercase()).unwrap_or_default()
}

/// Returns the advice on where the credentials of the URL `text` belong.
fn password_error(text: &str) -> String {
    let scheme = first_scheme(text);
    match kind_for_scheme(&scheme) {
        Some(kind) if kind.setting("auth").is_some() => secret_in_url_error(kind.auth_help),
        // A kind that logs in by other means explains them when its parser meets a password.
        Some(kind) => Url::parse(&format!("{scheme}://user:password@host"))
            .ok()
            .and_then(|url| (kind.parse)(&url).err())
            .unwrap_or_else(|| secret_in_url_error(kind.auth_help)),
        None => secret_in_url_error("them"),
    }
}

/// Fails with the reason if the backend URL `text` has a password, for itself or in the URL of a
/// setting.
pub(crate) fn refuse_password(text: &str) -> Result<(), String> {
    let query = text.split_once('?').map_or("", |(_, query)| query);
    let mut values = url::form_urlencoded::parse(query.as_bytes()).map(|(_, value)| value);
    if !has_password(text) && !values.any(|value| has_password(&value)) {
        return Ok(());
    }

    let scheme = first_scheme(text);
    match kind_for_scheme(&scheme) {
        Some(_) => Err(password_error(text)),
        None => Err(unknown_scheme_error(&scheme)),
    }
}

/// Returns the error for an argument of a command that has, or may have, a secret in a URL.
pub fn secret_in_argument(argument: &str) -> Option<String> {
    let error = |url: &str| format!("`{}`: {}", without_secrets(url), password_error(argument));
    if let Some(url) = urls_in(argument).find(FoundUrl::has_password) {
        return Some(error(&url.without_login()));
    }
    if let Some(url) = urls_in(argument).find(FoundUrl::has_secret_setting) {
        return Some(error(&argument[url.start..]));
    }

    let url = urls_in(argument).find(FoundUrl::may_have_password)?;
    let advice = "if the `@` does not end a password, write it as %40";
    Some(format!("{}; {advice}", error(&url.without_login())))
}

/// Replaces the user of the URL in `argument`, which may be a token, wherever `message` repeats it.
pub fn hide_user_of(argument: &str, message: String) -> String {
    // The user of SSH is part of the address, which advice must be able to repeat.
    let url = urls_in(argument).next().filter(|url| url.scheme != "sftp");
    match url.and_then(|url| url.authority().rsplit_once('@')) {
        Some((user, _)) => message.replace(&format!("/{user}@"), "/***@"),
        None => message,
    }
}

/// Redacts `user:password@` and query values that may be secrets: those containing `@`, and those
/// with a secret-like key unless the value only names a secret source.
pub fn without_secrets(text: &str) -> String {
    let text = match urls_in(text).find(FoundUrl::has_password) {
        Some(url) => format!("{}{}", &text[..url.start], url.without_login()),
        None => text.to_owned(),
    };

    // The scheme may be missing or mistyped, as in `KEY:SECRET@bucket`.
    let (scheme, rest) = match text.split_once(SCHEME_END) {
        Some((scheme, rest)) if !scheme.contains([':', '@']) => (format!("{scheme}://"), rest),
        _ if text.starts_with('/') || !text.contains(':') => return text,
        _ => (String::new(), text.as_str()),
    };
    let rest = match end_of_login(rest) {
        Some(end) => format!("***{}", &rest[end..]).into(),
        None => Cow::from(rest),
    };

    // The `?` is gone if it was taken for part of a password.
    let Some(separator) = rest.find('?').or_else(|| rest.find('&')) else {
        return format!("{scheme}{rest}");
    };
    let (address, query) = rest.split_at(separator + 1);
    let parameters: Vec<_> = query.split('&').map(redact_parameter).collect();
    format!("{scheme}{address}{}", parameters.join("&"))
}

/// Returns the position of the `@` after `user` or `user:password`, in the text after `://`.
fn end_of_login(text: &str) -> Option<usize> {
    let authority = text.split(['/', '?', '#']).next().unwrap_or(text);
    if !authority.contains(':') {
        return authority.rfind('@');
    }

    // A password may begin like a port, so the search goes on up to the first value of the query.
    let query_start = text.find('?').unwrap_or(text.len());
    let first_value = text[query_start..].find('=').map_or(text.len(), |at| query_start + at);
    text[..first_value].rfind('@')
}

fn is_secret_setting(key: &str, value: &str) -> bool {
    let key = percent_encoding::percent_decode_str(key).decode_utf8_lossy();
    let names_secret = is_secret_name(&key) || key.eq_ignore_ascii_case("passphrase");
    names_secret && SecretSource::parse(value).is_none()
}

/// Replaces the value of a `key=value` pair by `***`, if it may be a secret.
fn redact_parameter(pair: &str) -> Cow<'_, str> {
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let may_hold_login = pair.contains('@') || pair.contains("%40");
    if is_secret_setting(key, value) || may_hold_login {
        format!("{key}=***").into()
    } else {
        pair.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackendSpec;

    #[test]
    fn passphrase_and_encoded_key_are_hidden() {
        for url in ["/disk/x?passphrase=hidden", "cairn://127.0.0.1:1?%74oken=hidden"] {
            let error = BackendSpec::parse(url, &[]).unwrap_err().to_string();
            assert!(!error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn any_password_is_refused_unquoted() {
        let passwords = [
            "hidden",
            "/hidden",
            "//hidden//hidden",
            "hidden?x=1hidden",
            "?x=hidden",
            "#hidden",
            "hidden&hidden",
            "hidden@hidden/hidden",
            "hidden\nhidden",
            "99999/hidden",
        ];
        for form in [
            "s3://KEY:{}@bucket/v?region=a",
            " S3://KEY:{}@bucket",
            "webdav://me@example.org:{}@host:80/v",
            "sftp://me:{}@host/v",
            "s3://bucket?endpoint=https://me:{}@host",
            "pinning+https://host?auth=env:A&gateway=https://me:{}@host",
        ] {
            for password in passwords {
                let url = form.replace("{}", password);
                let error = BackendSpec::parse(&url, &[]).unwrap_err().to_string();
                assert!(error.contains("not allowed") && !error.contains("hidden"), "{error}");
                assert!(!secret_in_argument(&url).unwrap().contains("hidden"), "{url}");
            }
        }

        for url in [
            "pinning+https://host?auth=env:A&gateway=https%3A%2F%2Fme%3A%2Fhidden%40host",
            "gopher://me:/hidden@host",
            "KEY:hidden@bucket",
            "s3:/KEY:hidden@bucket",
            "webdav://me:pass@host?password=a@hidden",
        ] {
            let error = BackendSpec::parse(url, &[]).unwrap_err().to_string();
            assert!(!error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn other_at_signs_are_accepted() {
        for url in [
            "webdavs://cloud.example.org:8443/files/me@example.org/v",
            "webdavs://nas/files/me@example.org/v",
            "sftp://me@[::1]:22/a@b",
            "file:///mnt/a:b@c",
            "ipfs://kubo?Auth=FILE%3A%2Fkey",
            "etcd+https://a/lab?cert=/c&key=/k",
            "ipfs://kubo:5001?auth=file:/home/me@corp/key",
            "ipfs://kubo:5001?auth=command:curl --url=https://me:pin@vault",
            "s3://bucket?endpoint=http://minio:9000&auth=file:/home/me@corp/key",
            "cluster=etcd://a:2379/lab,x-systemd.after=wg-quick@wg0.service",
            "etcd://a:2379,b:2379/lab?auth=file:/home/me@corp/key",
        ] {
            assert_eq!((refuse_password(url), secret_in_argument(url)), (Ok(()), None), "{url}");
        }
    }

    #[test]
    fn argument_may_have_a_password_like_a_port() {
        let error = secret_in_argument("--from=webdav://me:1234/hidden@host").unwrap();
        assert!(error.contains("%40") && !error.contains("hidden") && !error.contains("1234"));
    }
}
