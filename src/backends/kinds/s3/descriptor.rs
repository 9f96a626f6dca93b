//! The registry entry of the S3 kind.

use super::{AUTH_HELP, S3Settings};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("s3", &[("s3", "S3")], "s3://BUCKET/PREFIX", |url| {
        Ok(Box::new(S3Settings::of(url)?))
    })
    .with_title("S3", "A bucket in Amazon S3 or a compatible store.")
    .with_address("Bucket and prefix", "bucket/cairn")
    .without_host()
    .with_settings(SETTINGS)
    .with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::ENDPOINT,
    Setting::new("region", "Region", "eu-central-1")
        .with_help("Defaults to AWS_REGION, or to us-east-1 with an endpoint.")
        .connection(),
    Setting::new("style", "Addressing style", "path")
        .with_help("Either path or virtual.")
        .expert()
        .protocol(),
    Setting::CA,
    Setting::AUTH,
    Setting::new("profile", "AWS profile", "backup")
        .with_help("A profile in ~/.aws, or a section of the credentials source.")
        .credential(),
    Setting::new("storage_class", "Storage class", "STANDARD_IA")
        .with_help("Applies to blocks. Archive classes are rejected.")
        .expert(),
    Setting::new("sse", "Server-side encryption", "aws:kms")
        .with_help("Either AES256 or aws:kms.")
        .expert(),
    Setting::new("sse_key", "KMS key", "alias/cairn")
        .with_help("The ID or ARN of the key for aws:kms.")
        .expert(),
    Setting::new("checksum", "Upload checksum", "crc32c")
        .with_help("One of crc32c, md5 and none.")
        .expert(),
    Setting::CONDITIONAL,
    Setting::VERSIONED,
    Setting::DURABLE
        .with_help("Set to 1 to end the warning about a server that may not flush.")
        .expert(),
    Setting::new("lock", "Object lock", "30d")
        .with_help("How long deleted data stays recoverable. The bucket needs Object Lock.")
        .expert(),
    Setting::new("lock_mode", "Object lock mode", "compliance")
        .with_help("Either compliance, which nobody can lift, or governance.")
        .expert(),
    Setting::new("as_of", "Read as of", "2026-12-24T18:00:00Z")
        .with_help("Reads a versioned bucket as it was at this time.")
        .expert()
        .protocol(),
    Setting::PACKS,
    Setting::PACK_SIZE,
    Setting::AS_IS,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];
