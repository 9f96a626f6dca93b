//! Parses `PROPFIND` responses (RFC 4918, section 9.1).
//!
//! Servers differ in their namespace prefixes, and proxies may rewrite paths. Elements are
//! therefore matched by their local names alone, and children are named relative to the listed
//! folder.

use std::time::SystemTime;

use opendal::raw::percent_decode_path;
use quick_xml::Reader;
use quick_xml::events::Event;

/// A file or directory in a `PROPFIND` response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Resource {
    /// Percent-decoded path without a trailing slash.
    pub path: String,
    pub is_folder: bool,
    pub len: Option<u64>,
    pub modified: Option<SystemTime>,
    /// Quota usage in bytes (RFC 4331).
    pub used: Option<u64>,
    /// Remaining quota in bytes (RFC 4331).
    pub available: Option<u64>,
}

impl Resource {
    /// Applies the XML element `name`. A property keeps the first of its values that parses.
    fn set_property(&mut self, name: &str, text: &str) {
        // An unknown or unlimited value does not parse as an unsigned number.
        let number = || text.trim().parse().ok();
        match name {
            "href" => self.path = path_of(text),
            "getcontentlength" => self.len = self.len.or_else(number),
            "quota-used-bytes" => self.used = self.used.or_else(number),
            "quota-available-bytes" => self.available = self.available.or_else(number),
            "getlastmodified" => {
                let date = httpdate::parse_http_date(text.trim()).ok();
                self.modified = self.modified.or(date);
            }
            _ => {}
        }
    }
}

/// Returns the decoded path of an `href`, which may be an absolute URL.
fn path_of(href: &str) -> String {
    let href = href.trim();
    let path = match href.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("", |start| &rest[start..]),
        None => href,
    };
    percent_decode_path(path.trim_end_matches('/'))
}

/// Parses a multistatus response. Returns `None` if it is malformed or truncated.
pub(super) fn parse_multistatus(xml: &str) -> Option<Vec<Resource>> {
    let mut reader = Reader::from_str(xml);
    let mut parsed = Vec::<Resource>::new();
    let mut text = String::new();
    loop {
        match reader.read_event().ok()? {
            Event::Start(tag) => {
                text.clear();
                match tag.local_name().as_ref() {
                    "response" => parsed.push(Resource::default()),
                    "collection" => parsed.last_mut()?.is_folder = true,
                    _ => {}
                }
            }
            Event::Empty(tag) if tag.local_name().as_ref() == "collection" => {
                parsed.last_mut()?.is_folder = true;
            }
            Event::Text(part) => text.push_str(&part),
            Event::CData(part) => text.push_str(&part),
            Event::GeneralRef(name) => match name.resolve_char_ref().ok()? {
                Some(char) => text.push(char),
                None => text.push_str(quick_xml::escape::resolve_xml_entity(&name)?),
            },
            Event::End(tag) => {
                let name = tag.local_name();
                if name.as_ref() == "multistatus" {
                    return Some(parsed);
                }
                if let Some(resource) = parsed.last_mut() {
                    resource.set_property(name.as_ref(), &text);
                }
            }
            // The document is truncated.
            Event::Eof => return None,
            _ => {}
        }
    }
}

/// Returns whether an error message follows the document. Servers built on Go's `x/net/webdav`,
/// such as rclone's, close the list early and add one if they fail on a file.
pub(super) fn ends_with_error(xml: &str) -> bool {
    !xml.trim_end().ends_with('>')
}

/// Returns the children of `folder` by name, or `None` if the response describes another directory.
///
/// A proxy may rewrite the path prefix. The shortest path is therefore taken as the directory
/// itself, and only its last component is compared with `folder`.
pub(super) fn children_of(
    folder: &str,
    resources: Vec<Resource>,
) -> Option<Vec<(String, Resource)>> {
    let last_component = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let folder_path = resources.iter().min_by_key(|resource| resource.path.len())?.path.clone();
    if last_component(&folder_path) != last_component(folder.trim_end_matches('/')) {
        return None;
    }

    let mut children = Vec::new();
    for resource in resources {
        if resource.path == folder_path {
            continue;
        }

        // A path that is not directly inside the folder invalidates the whole listing.
        let name = resource.path.strip_prefix(&folder_path)?.strip_prefix('/')?;
        if matches!(name, "" | "." | "..") || name.contains('/') {
            return None;
        }
        children.push((name.to_owned(), resource));
    }
    Some(children)
}

#[cfg(test)]
mod tests {
    use super::*;

    const APACHE: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<D:multistatus xmlns:D="DAV:" xmlns:ns0="DAV:">
<D:response xmlns:lp1="DAV:" xmlns:g0="DAV:">
<D:href>/a%20b/</D:href>
<D:propstat><D:prop>
<lp1:resourcetype><D:collection/></lp1:resourcetype>
<lp1:getlastmodified>Fri, 18 Dec 2026 18:30:41 GMT</lp1:getlastmodified>
</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat>
<D:propstat><D:prop><g0:getcontentlength/></D:prop>
<D:status>HTTP/1.1 404 Not Found</D:status></D:propstat>
</D:response>
<D:response xmlns:lp1="DAV:"><D:href>/a%20b/x&amp;&#121;</D:href>
<D:propstat><D:prop><lp1:resourcetype/><lp1:getcontentlength>17</lp1:getcontentlength></D:prop>
<D:status>HTTP/1.1 200 OK</D:status></D:propstat>
</D:response>
</D:multistatus>
"#;

    #[test]
    fn parses_folder_listing_or_rejects_it() {
        let parsed = parse_multistatus(APACHE).unwrap();
        assert_eq!((parsed.len(), parsed[0].is_folder, parsed[0].len), (2, true, None));
        assert!(parsed[0].modified.is_some());

        let children = children_of("/a b/", parsed.clone()).unwrap();
        assert_eq!((children[0].0.as_str(), children[0].1.len), ("x&y", Some(17)));
        assert_eq!(children_of("/b/", parsed), None, "a listing of another folder is rejected");

        // A proxy may change the prefix and return absolute URLs.
        let moved = APACHE.replace("/a%20b/", "https://h:1/dav/a%20b/");
        assert_eq!(children_of("/a b", parse_multistatus(&moved).unwrap()).unwrap().len(), 1);

        for end in (0..APACHE.len() - "</D:multistatus>\n".len()).step_by(7) {
            assert_eq!(parse_multistatus(&APACHE[..end]), None, "{end}");
        }
        assert_eq!(parse_multistatus("<html><body>Login</body></html>"), None);
        assert_eq!(parse_multistatus("login"), None);
    }

    #[test]
    fn path_outside_folder_is_rejected() {
        for path in ["/a/../etc", "/a/b/c", "/b", "/a/.."] {
            let one = |path: &str| Resource { path: path.to_owned(), ..Resource::default() };
            assert_eq!(children_of("/a", vec![one("/a"), one(path)]), None, "{path}");
        }
    }

    #[test]
    fn quota_is_a_number_or_unknown() {
        let response = |available: &str| {
            let xml = format!(
                "<d:multistatus xmlns:d=\"DAV:\"><d:response><d:href>/</d:href><d:quota-used-bytes>5\
                 </d:quota-used-bytes><d:quota-available-bytes>{available}</d:quota-available-bytes>\
                 </d:response></d:multistatus>"
            );
            let parsed = parse_multistatus(&xml).unwrap().remove(0);
            (parsed.used, parsed.available)
        };
        assert_eq!(response("7"), (Some(5), Some(7)));
        // Nextcloud uses negative values for an unknown or unlimited quota.
        assert_eq!(response("-3"), (Some(5), None));
    }
}
