//! Tests of e-mail hooks against aiosmtpd: <https://aiosmtpd.aio-libs.org>

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::backends::s3::certificates;
use crate::support::{Volume, World, cannot_run, wait_until};

const PYTHON: &str = "/usr/bin/python3";
/// The password. Tests search output for it to detect leaked secrets.
const PASSWORD: &str = "smtp-secret-0123456789";

/// A running server, killed on drop.
struct SmtpServer {
    child: Child,
    mailbox: PathBuf,
    /// The `smtp` key for each of the server's ports.
    plain: String,
    starttls: String,
    implicit: String,
    /// The `ca` key that trusts the server, and the keys that log in.
    ca: String,
    login: String,
}

impl SmtpServer {
    /// Starts the server.
    fn start(world: &World) -> Self {
        let import = world.command(PYTHON).args(["-c", "import aiosmtpd"]).output();
        let is_installed = import.is_ok_and(|output| output.status.success());
        let Some((cert, key, ca)) = certificates(&world.make_dir("tls")).filter(|_| is_installed)
        else {
            cannot_run("aiosmtpd or openssl is missing (apt-get install python3-aiosmtpd openssl)");
        };

        let mailbox = world.path("mailbox");
        let secret = world.path("password");
        fs::write(&secret, format!("{PASSWORD}\n")).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();

        let mut command = world.command(PYTHON);
        command.args(["-c", include_str!("smtp_server.py")]).args([&mailbox, &cert, &key]);
        command.arg(PASSWORD).stdout(Stdio::piped()).stderr(Stdio::null());

        let mut child = command.spawn().unwrap();
        let mut ports = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut ports).unwrap();
        let ports: Vec<&str> = ports.split_whitespace().collect();
        let smtp = |scheme: &str, n: usize| format!("smtp = '{scheme}://127.0.0.1:{}'", ports[n]);
        Self {
            child,
            mailbox,
            plain: smtp("smtp", 0),
            starttls: smtp("smtp", 1),
            implicit: smtp("smtps", 2),
            ca: format!("ca = '{}'", ca.display()),
            login: format!("user = 'cairn'\npassword = 'file:{}'", secret.display()),
        }
    }

    fn messages(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.mailbox).unwrap_or_default();
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        complete.map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

impl Drop for SmtpServer {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait().map(drop)).unwrap_or_default();
    }
}

fn add_hook(volume: &Volume<'_>, to: &[&str], keys: &[&str]) {
    let path = volume.dir.join("cairn.toml");
    let text = format!(
        "{}\n[[hooks]]\non = ['backend_down', 'below_min']\nfrom = 'Cairn <cairn@example.org>'\n\
         to = {to:?}\n{}\n",
        fs::read_to_string(&path).unwrap(),
        keys.join("\n")
    );
    fs::write(path, text).unwrap();
}

#[test]
fn test_alert_needs_tls_a_trusted_certificate_and_the_password() {
    let world = World::new();
    let server = SmtpServer::start(&world);
    let SmtpServer { plain, starttls, implicit, ca, login, .. } = &server;
    let volume = world.volume(&[], "min=1,target=1");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("smtp = '{}'\ndeadline_s = 1", silent.local_addr().unwrap());
    let wrong = "user = 'cairn'\npassword = 'command:printf wrong-%s secret'";
    let one = ["a@example.org"];
    let cases: [(&[&str], &[&str], &str, &str); 11] = [
        (&["a@example.org", "B <b@example.org>"], &[starttls, ca, login], "ok", "b@example.org"),
        (&one, &[implicit, ca, login], "ok", "sent to a@example.org"),
        (&["busy@example.org"], &[plain], "ok", "after 2 attempts"),
        (&["nobody@example.org", "a@example.org"], &[plain], "failed", "550 no such user"),
        (&one, &[starttls, ca, wrong], "failed", "cannot log in as cairn: 535"),
        (&one, &[starttls, ca], "failed", "530"),
        (&one, &[starttls, login], "failed", "set `ca`"),
        (&one, &[implicit, login], "failed", "set `ca`"),
        (&one, &[plain, ca, login], "failed", "does not offer STARTTLS"),
        (&one, &[&plain.replace("smtp:", "smtps:"), ca], "failed", "use smtp://"),
        (&one, &[&silent], "timeout", "no response"),
    ];

    for (to, keys, ..) in cases {
        add_hook(&volume, to, keys);
    }

    let run = volume.cairn(&["--json", "hooks", "test"]).fails(1, &["8 of 11 hooks failed"]);
    let results = run.json();
    for (number, (.., outcome, answer)) in cases.into_iter().enumerate() {
        let result = &results["hooks"][number];
        assert_eq!(result["outcome"], outcome, "{result}");
        assert!(result["answer"].as_str().unwrap().contains(answer), "{result}");
    }

    let printed = format!("{run:?}");
    assert!(!printed.contains(PASSWORD) && !printed.contains("wrong-secret"), "{printed}");

    let messages = server.messages();
    let received: Vec<Value> = messages
        .iter()
        .map(|one| json!([one["to"], one["encrypted"], one["authenticated"]]))
        .collect();
    let expected = [
        json!([["a@example.org", "b@example.org"], true, true]),
        json!([["a@example.org"], true, true]),
        json!([["busy@example.org"], false, false]),
        json!([["a@example.org"], false, false]),
    ];
    assert_eq!(received, expected);
    assert_eq!(messages[0]["headers"]["from"], "Cairn <cairn@example.org>");
    assert!(messages[0]["headers"]["subject"].as_str().unwrap().starts_with("[cairn] Test on "));
}

#[test]
fn busy_mailbox_delays_only_its_own_message() {
    let world = World::new();
    let server = SmtpServer::start(&world);
    let volume = world.volume(&[], "min=1,target=1");
    add_hook(&volume, &["full@example.org", "busy@example.org", "a@example.org"], &[&server.plain]);
    let (_, _, other) = certificates(&world.make_dir("other")).unwrap();
    for smtp in [&server.starttls, &server.implicit] {
        add_hook(
            &volume,
            &["b@example.org"],
            &[smtp, &format!("ca = '{}'", other.display()), &server.login],
        );
    }

    let run = volume.cairn(&["hooks", "test"]).fails(1, &["3 of 3 hooks failed"]);
    assert!(
        run.stdout.contains("sent to a@example.org, busy@example.org; cannot send to full@"),
        "{run:?}"
    );
    assert_eq!(run.stdout.matches("invalid peer certificate").count(), 2, "{run:?}");

    let messages = server.messages();
    let received: Vec<&Value> = messages.iter().map(|one| &one["to"]).collect();
    assert_eq!(received, [&json!(["a@example.org"]), &json!(["busy@example.org"])]);
    assert!(messages[0]["hello"].as_str().unwrap().contains('.'), "{}", messages[0]);
}

#[test]
fn alarm_arrives_with_paths_that_add_no_header() {
    let world = World::mountable();
    let server = SmtpServer::start(&world);
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["replication.probe_interval_s=1", "events.alarm_after_s=1"]);
    add_hook(&volume, &["a@example.org"], &[&server.starttls, &server.ca, &server.login]);
    let mount = volume.mount();
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    fs::write(mount.path("é\r\nBcc: x@example.org\r\n.\r\n"), "text").unwrap();

    let with_subject = |wanted: &str| {
        let matches = |one: &Value| one["headers"]["subject"].as_str().unwrap().contains(wanted);
        wait_until(&format!("`{wanted}` arrives"), || server.messages().iter().any(matches));
        server.messages().into_iter().find(matches).unwrap()
    };
    let outage = with_subject("Backend \"b\" has been unreachable for");
    let body = outage["body"].as_str().unwrap();
    let heal = format!("`cairn heal --volume {}`", volume.text());
    assert!(body.contains("Next step: ") && body.contains(&heal), "{body}");

    let shortage = with_subject("1 file has fewer copies");
    let escaped = r"/é\r\nBcc: x@example.org\r\n.\r\n";
    assert!(shortage["body"].as_str().unwrap().contains(escaped), "{shortage}");
    assert!(shortage["headers"]["subject"].as_str().unwrap().contains(escaped), "{shortage}");
    assert_eq!(shortage["to"], json!(["a@example.org"]));
    assert!(shortage["headers"]["bcc"].is_null(), "{shortage}");

    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    let cleared = with_subject("Backend \"b\" is reachable again");
    assert!(cleared["headers"]["subject"].as_str().unwrap().contains("Cleared"), "{cleared}");
    mount.umount().ok();
    assert!(!fs::read_to_string(volume.dir.join("daemon.log")).unwrap().contains(PASSWORD));
}

#[test]
fn mailbox_is_added_by_a_command() {
    let world = World::new();
    let server = SmtpServer::start(&world);
    let volume = world.volume(&[], "min=1,target=1");
    let value = |setting: &str| setting.split('\'').nth(1).unwrap().to_owned();
    let add = format!(
        "hooks add --email a@example.org --smtp {} --ca {} --user cairn --password",
        value(&server.starttls),
        value(&server.ca)
    );
    let add = |password: &str| volume.cairn(&add.split(' ').chain([password]).collect::<Vec<_>>());

    assert!(!add(PASSWORD).fails(2, &["file:"]).stderr.contains(PASSWORD));
    add(&format!("file:{}", world.text("password"))).ok();
    assert_eq!(server.messages().len(), 1);
    volume.cairn(&["hooks", "test"]).ok();
    assert_eq!(server.messages().len(), 2);
}
