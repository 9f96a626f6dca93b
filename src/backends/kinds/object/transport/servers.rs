//! Interprets the responses in which S3-compatible servers differ from AWS.

use bytes::Bytes;
use data_encoding::BASE64;
use http::HeaderMap;

use super::header;
use crate::kinds::object::error::{Cause, Failure, element};
use crate::notice::{Notices, Topic};

/// Raises notices about the server `host`, based on the headers of its response to an upload.
pub(super) fn observe_upload(host: &str, headers: &HeaderMap, notices: &Notices) {
    let version = version_id(headers);
    // Garage and R2 return a version ID although they keep no old versions. Garage sends no
    // `Server` header, so it is recognized by the form of that ID.
    let is_garage = version.is_some_and(is_garage_version_id);
    let is_r2 = host.ends_with(".r2.cloudflarestorage.com");
    if version.is_some() && !is_garage && !is_r2 {
        let text =
            "the store keeps old versions, so deleted data stays readable and is still billed";
        notices.raise(Topic::Versioned, text);
    }

    let warning = if is_garage {
        Some("Garage flushes its writes only with data_fsync and metadata_fsync")
    } else {
        flush_warning(headers)
    };
    if let Some(warning) = warning {
        let text = format!("{warning}, so a power cut there can lose synced data");
        notices.raise(Topic::Unflushed, text);
    }
}

/// Returns a warning if `headers` identify an S3 server that does not flush its writes by default.
fn flush_warning(headers: &HeaderMap) -> Option<&'static str> {
    let is_s3_response = headers.contains_key("x-amz-request-id");
    if !is_s3_response {
        return None;
    }

    if header(headers, "server").is_some_and(|name| name.starts_with("SeaweedFS")) {
        Some("SeaweedFS flushes its writes only after `fs.configure -fsync`")
    } else if is_rclone(headers) {
        Some("`rclone serve s3` does not flush its writes")
    } else {
        None
    }
}

/// Returns the version ID that S3 or Azure assigned to the uploaded object, if any.
fn version_id(headers: &HeaderMap) -> Option<&str> {
    ["x-amz-version-id", "x-ms-version-id"]
        .into_iter()
        .filter_map(|name| header(headers, name))
        .find(|id| !matches!(*id, "" | "null"))
}

fn is_garage_version_id(id: &str) -> bool {
    const HEX_DIGITS: usize = 64;
    id.len() == HEX_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether the response is from rclone's S3 server. That server calls itself `AmazonS3`,
/// but its host ID (`x-amz-id-2`) is the request ID, repeated four times and encoded in base64.
fn is_rclone(headers: &HeaderMap) -> bool {
    let Some(request_id) = header(headers, "x-amz-request-id") else { return false };
    let rclone_host_id = BASE64.encode(request_id.repeat(4).as_bytes());
    header(headers, "x-amz-id-2") == Some(rclone_host_id.as_str())
}

/// Converts the response to a batch deletion into one without errors, or fails with its first
/// error. An absent key does not count as an error, although Garage reports it as one.
pub(super) fn check_batch_deletion(body: Bytes) -> Result<Bytes, Failure> {
    let text = String::from_utf8_lossy(&body);
    let mut errors = text.split("<Error>").skip(1).peekable();
    if errors.peek().is_none() {
        return Ok(body);
    }

    let code = |error: &str| element(error, "Code").unwrap_or_default();
    let Some(error) = errors.find(|error| code(error) != "NoSuchKey") else {
        return Ok(Bytes::from_static(b"<DeleteResult></DeleteResult>"));
    };

    // Any error but a denial is reported as status 400, which makes the backend fall back to
    // deleting each key with a request of its own.
    let status = if code(error) == "AccessDenied" { 403 } else { 400 };
    let message = element(error, "Message").unwrap_or_default();
    Err(Failure::new(Cause::Status(status, code(error)), &message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absent_key_is_no_error_of_a_batch() {
        let of = |codes: &[&str]| {
            let entry = |code| format!("<Error><Key>k</Key><Code>{code}</Code></Error>");
            let entries: String = codes.iter().map(entry).collect();
            check_batch_deletion(format!("<DeleteResult>{entries}</DeleteResult>").into())
                .map_err(|e| e.cause)
        };
        assert_eq!(of(&["NoSuchKey", "NoSuchKey"]), of(&[]));
        assert_eq!(
            of(&["NoSuchKey", "AccessDenied"]),
            Err(Cause::Status(403, "AccessDenied".into()))
        );
        assert_eq!(of(&["InternalError"]), Err(Cause::Status(400, "InternalError".into())));
    }

    #[test]
    fn version_id_alone_does_not_show_versioning() {
        let topics = |host: &str, id: &str| {
            let headers =
                HeaderMap::from_iter([("x-amz-version-id".parse().unwrap(), id.parse().unwrap())]);
            let notices = Notices::default();
            observe_upload(host, &headers, &notices);
            notices.all().into_iter().map(|notice| notice.topic).collect::<Vec<_>>()
        };
        assert_eq!(topics("s3.amazonaws.com", "3HL4kqtJlcpXroDTDmJ"), [Topic::Versioned]);
        assert_eq!(topics("nas", &"5a".repeat(32)), [Topic::Unflushed]);
        assert_eq!([topics("a.r2.cloudflarestorage.com", "7e"), topics("nas", "null")], [[], []]);
    }
}
