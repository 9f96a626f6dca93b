//! The sources of S3 credentials. The first of these that applies is used:
//!
//! 1. The keys supplied by `auth=`.
//! 2. The profile named by `profile=` in the shared AWS files.
//! 3. The default chain: the environment and the shared files, and for AWS endpoints also single
//!    sign-on, web identity, container credentials and the instance role.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use cairnfs_base::types::Secret;
use reqsign_aws_v4::{
    Credential, DefaultCredentialProvider, EnvCredentialProvider, ProcessCredentialProvider,
    ProfileCredentialProvider, SSOCredentialProvider, StaticCredentialProvider,
};
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, FileRead, ProvideCredential,
    ProvideCredentialChain,
};

/// How long the `credential_process` of an AWS profile may run.
const PROCESS_DEADLINE: Duration = Duration::from_secs(20);

/// An access key pair and an optional session token.
#[derive(Clone)]
pub(crate) struct Keys {
    id: Secret,
    secret: Secret,
    token: Option<Secret>,
}

impl Keys {
    /// Picks the keys from the variables of a credentials file. Returns `None` if one of the pair
    /// is missing.
    pub(super) fn of(mut variables: BTreeMap<String, Secret>) -> Option<Self> {
        let id = variables.remove("aws_access_key_id")?;
        let secret = variables.remove("aws_secret_access_key")?;
        Some(Self { id, secret, token: variables.remove("aws_session_token") })
    }
}

/// A chain of sources that may run a `credential_process`. opendal's own context runs no programs.
#[derive(Debug)]
pub(super) struct Credentials(ProvideCredentialChain<Credential>);

impl Credentials {
    /// Selects the sources, in the order of precedence that the module describes.
    pub fn new(keys: Option<&Keys>, profile: Option<&str>, is_aws: bool) -> Self {
        let chain = ProvideCredentialChain::new();
        Self(match (keys, profile) {
            (Some(Keys { id, secret, token }), _) => {
                let keys = StaticCredentialProvider::new(id.expose(), secret.expose());
                match token {
                    Some(token) => chain.push(keys.with_session_token(token.expose())),
                    None => chain.push(keys),
                }
            }
            // The default chain would prefer keys in the environment to the named profile.
            (None, Some(profile)) => chain
                .push(ProfileCredentialProvider::new().with_profile(profile))
                .push(SSOCredentialProvider::new().with_profile(profile))
                .push(ProcessCredentialProvider::new().with_profile(profile)),
            (None, None) if is_aws => chain.push(DefaultCredentialProvider::new()),
            // Never send AWS instance or container credentials to another provider.
            (None, None) => chain
                .push(EnvCredentialProvider::new())
                .push(ProfileCredentialProvider::new())
                .push(ProcessCredentialProvider::new()),
        })
    }
}

impl ProvideCredential for Credentials {
    type Credential = Credential;

    async fn provide_credential(
        &self,
        context: &Context,
    ) -> reqsign_core::Result<Option<Credential>> {
        let context = context.clone().with_file_read(Host).with_command_execute(Host);
        self.0.provide_credential(&context).await
    }
}

/// Lets the credential providers read files and run programs on this machine.
#[derive(Debug)]
struct Host;

impl FileRead for Host {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let read = tokio::fs::read(path).await;
        read.map_err(|error| Error::unexpected(format!("cannot read {path}")).with_source(error))
    }
}

impl CommandExecute for Host {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        args: &'a [&'a str],
    ) -> reqsign_core::Result<CommandOutput> {
        let mut command = tokio::process::Command::new(program);
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);

        let result = match tokio::time::timeout(PROCESS_DEADLINE, command.output()).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        let output = result.map_err(|error| {
            tracing::warn!(program, %error, "cannot run the credential_process");
            Error::unexpected(format!("cannot run {program}")).with_source(error)
        })?;

        // A process that was killed by a signal has no exit code.
        let status = output.status.code().unwrap_or(-1);
        Ok(CommandOutput { status, stdout: output.stdout, stderr: output.stderr })
    }
}
