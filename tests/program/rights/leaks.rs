//! Takes each way by which bytes leave a volume, and searches what has arrived for a private file
//! and a private name. `src/docs/reference/privacy.md` describes the table [`WAYS`].

use std::fs;
use std::io::Read;
use std::path::Path;

use self::Found::{Everything, Names, Nothing};
use self::Place::{Bucket, Directory, Kubo, Output};
use super::{USER, shared_world};
use crate::cluster::etcd::{Etcd, require_etcd};
use crate::support::{HttpMount, KuboDaemon, Mount, Run, S3Server, Volume, World, token};

const PRIVATE_CONTENT: &str = "c0ntent-7f3a9d1e5b";
const PRIVATE_NAME: &str = "n4me-2c8e6a0f4d";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Where to search after a way has been taken.
#[derive(Clone, Copy)]
enum Place {
    Kubo,
    Bucket,
    Directory(&'static str),
    /// What the script has printed. It ends with the attempts of another user to read the files.
    Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    Names,
    /// The private content, with or without its name.
    Everything,
}

/// A script, a text that it must print to show that it has taken its way, and what may arrive.
struct Way(&'static str, &'static str, Place, Found);

/// The ways, in the order in which they are taken. The last one for each place gives the owner's
/// consent, and so proves that the search there works.
///
/// `$PLAIN` and `$SEALED` are mounts without and with an encrypted backend. `$FOLDER` is an
/// ordinary directory. All three have the same private files.
#[rustfmt::skip]
const WAYS: &[Way] = &[
    // A place that publishes.
    Way("cairn init --volume new --backend $KUBO", "public=1", Kubo, Nothing),
    Way("mkdir new.mnt; cairn mount new.mnt --volume new --backend $KUBO", "public=1", Kubo, Nothing),
    Way("cairn adopt $FOLDER --volume new --backend $KUBO --yes", "public=1", Kubo, Nothing),
    Way("cairn backend add $KUBO $PLAIN", "public=1", Kubo, Nothing),
    Way(r#"cairn backend add "$KUBO&encrypt=0" $PLAIN"#, "public=1", Kubo, Nothing),
    Way("cairn backend replace disk $KUBO $PLAIN", "public=1", Kubo, Nothing),
    Way("cairn backend add ipfs-cluster://$NODE $PLAIN", "public=1", Kubo, Nothing),
    Way("cairn backend add pinning+http://$NODE?gateway=http://$NODE $PLAIN", "public=1", Kubo, Nothing),
    Way("cairn backend add $PINATA $PLAIN", "public=1", Kubo, Nothing),
    Way("cairn backend add $FILECOIN $PLAIN", "public=1", Kubo, Nothing),
    Way("cairn backup create $PLAIN --to $KUBO", "public=1", Kubo, Nothing),
    Way("cairn schedule add nightly backup --every 1d --to $KUBO $PLAIN", "public=1", Kubo, Nothing),
    Way("api $PLAIN_SITE $PLAIN_TOKEN $KUBO", "public=1", Kubo, Nothing),
    Way("form $PLAIN_SITE $PLAIN_COOKIE kind=ipfs place=$NODE/volume", "public=1", Kubo, Nothing),
    Way("use_undecided_backend", "cairn backend replace", Kubo, Nothing),
    Way("cairn publish $PLAIN/site --to ipfs://$NODE", "--all", Kubo, Nothing),
    Way("cairn publish $PLAIN/site --to ipfs://$NODE --public-only", "bafy", Kubo, Nothing),
    Way(r#"cairn backend add "$KUBO&encrypt=1" $SEALED && cairn sync $SEALED && echo stored"#, "stored", Kubo, Nothing),
    Way("cairn publish $PLAIN/site --to ipfs://$NODE --all", "bafy", Kubo, Everything),

    // Other storage, which gets plaintext from a script.
    Way("cairn sync $PLAIN && echo stored", "stored", Directory("disk"), Everything),

    // Any place, from a volume that has an encrypted backend.
    Way("cairn sync $SEALED && echo stored", "stored", Directory("vault"), Nothing),
    Way("cairn backend add $BUCKET $SEALED", "encrypt=0", Bucket, Nothing),
    Way("cairn backend replace vault $BUCKET $SEALED", "encrypt=0", Bucket, Nothing),
    Way("cairn backup create $SEALED --to $BUCKET", "encrypt=0", Bucket, Nothing),
    Way("cairn schedule add nightly backup --every 1d --to $BUCKET $SEALED", "encrypt=0", Bucket, Nothing),
    Way(r#"cairn backup create $SEALED --to "$BUCKET&encrypt=0" && echo stored"#, "stored", Bucket, Everything),
    Way("cairn backend add $PWD/usb $SEALED", "encrypt=0", Directory("usb"), Nothing),
    Way("cairn backup create $SEALED --to ./usb", "encrypt=0", Directory("usb"), Nothing),
    Way("api $SEALED_SITE $SEALED_TOKEN $PWD/usb", "encrypt=0", Directory("usb"), Nothing),
    Way("form $SEALED_SITE $SEALED_COOKIE kind=file place=$PWD/usb", "encrypt=0", Directory("usb"), Nothing),

    // Another user of this machine.
    Way("spy $PLAIN volume disk", "Permission denied", Output, Nothing),
    Way("cairn snapshot create first $PLAIN; cd $PLAIN; spy site .snapshots/first/site .restore-points", "welcome", Output, Nothing),
    Way("other cairn export --volume volume / -o -", "cairn:", Output, Nothing),
    Way("fetch $PLAIN_SITE/api/files/home/letter", "401", Output, Nothing),
    Way("gateway", "403", Output, Nothing),
    Way("cairn export $PLAIN/site -o site.car; spy site.car", "Permission denied", Output, Nothing),
    Way("cairn backend export disk -o disk.car $PLAIN; spy disk.car", "Permission denied", Output, Nothing),
    Way("cairn car extract site.car --to extracted; spy extracted", "welcome", Output, Nothing),
    Way("cairn import site.car $SEALED/back; cp -a $SEALED/back imported; spy imported", "welcome", Output, Nothing),
    Way("cairn backup create $PLAIN/site --to saved; spy saved", "Permission denied", Output, Nothing),
    Way("mkdir -p old/keys; cairn backup restore --from saved --to old; spy old", "welcome", Output, Nothing),
    Way("cairn restore $PLAIN/site --at first --to earlier; spy earlier", "welcome", Output, Nothing),
    Way("mkdir node.mnt; cairn mount node.mnt --volume node --cluster $ETCD --store store", "trust", Output, Nothing),
    Way("gateway --insecure", "200", Output, Everything),

    // A backend that the rule of the folders excludes. It gets all names with the checkpoints.
    Way("cairn sync $PLAIN && echo stored", "stored", Directory("cloud"), Names),
    Way("sed -i s/$/./ $PLAIN/home/letter && echo saved", "saved", Directory("cloud"), Names),
    Way("mkdir -p $PLAIN/.Trash-0/files; mv -v $PLAIN/home/letter $PLAIN/site/keys $_", "renamed", Directory("cloud"), Names),
    Way("cairn backend replace cloud $SUCCESSOR --wait $PLAIN && echo replaced", "replaced", Directory("successor"), Names),
    Way("cairn policy set '' $PLAIN/site && echo lifted", "lifted", Directory("successor"), Everything),
];

/// The shell functions of the scripts.
const FUNCTIONS: &str = r#"
    other() { setpriv --reuid $USER_ID --regid $USER_ID --clear-groups "$@"; }
    spy() { other find "$@" -print -type f -exec cat {} +; }
    api() {
        curl -qs --noproxy '*' $1/api/replication/backends -H "Authorization: Bearer $2" \
            -H 'Content-Type: application/json' -d "{\"url\": \"$3\"}"
    }
    form() { curl -qs --noproxy '*' $1/add-backend -H "Origin: $1" -b $2 -d do=add -d $3 -d $4; }
    fetch() { other curl -qs --noproxy '*' -w '%{http_code}' $1; }
    use_undecided_backend() {
        cairn init --volume legacy --backend "ipfs://$NODE/legacy?public=1" --backend $PWD/spare &&
        sed -i 's/.public=1//' legacy/cairn.toml && mkdir legacy.mnt &&
        cairn mount legacy.mnt --volume legacy || return
        cp -a $FOLDER/site legacy.mnt
        cairn sync legacy.mnt; cairn checkpoint --now legacy.mnt; cairn umount --force legacy.mnt
    }
    gateway() {
        exec 3< <(exec cairn gateway $PLAIN --listen 127.0.0.1:0 "$@")
        read -r line <&3
        fetch ${line##* }/files/home/letter
        kill $!
    }
"#;

/// Fills a directory. `home/letter` is private only through the directory above the mountpoint.
const PLANT: &str = r"
    plant() {
        mkdir -p $1/site $1/home; mkdir -m 700 $1/site/keys
        echo welcome >$1/site/index.html
        echo $CONTENT 1 >$1/home/letter
        echo $CONTENT 2 >$1/site/keys/$NAME
        (umask 077; echo $CONTENT 3 >$1/site/.env)
    }
    mkdir $PLAIN/site $PLAIN/home
    cairn policy set exclude=cloud $PLAIN/site && cairn policy set exclude=cloud $PLAIN/home &&
    plant $PLAIN && plant $SEALED && plant $FOLDER
";

/// Runs scripts with the variables that they use.
struct Shell<'w> {
    world: &'w World,
    variables: Vec<(String, String)>,
}

impl Shell<'_> {
    fn set(&mut self, name: &str, value: impl Into<String>) {
        self.variables.push((name.to_owned(), value.into()));
    }

    fn run(&self, script: &str) -> Run {
        let script = format!("PATH=$PWD/bin:$PATH; umask 022; set -f; {FUNCTIONS} {script}");
        let mut command = self.world.command("bash");
        command.args(["-c", &script]).envs(self.variables.clone()).env("LC_ALL", "C");
        crate::support::run(command, std::time::Duration::from_mins(3))
    }

    /// Mounts a volume in the owner's private directory, and sets the variables that lead to it.
    fn mount<'w>(&mut self, name: &str, volume: &Volume<'w>) -> HttpMount<'w> {
        let at = format!("owner/{name}");
        let folder = volume.text();
        self.run(&format!("mkdir {at}; cairn mount {at} --volume {folder} --http 127.0.0.1:0"))
            .ok();
        let site = HttpMount::of(volume, Mount::adopted(volume, self.world.path(&at)));

        let admin = token(volume, "admin", "admin");
        self.set(name, self.world.text(&at));
        self.set(&format!("{name}_SITE"), &site.url);
        self.set(&format!("{name}_COOKIE"), site.sign_in(&admin));
        self.set(&format!("{name}_TOKEN"), admin);
        site
    }
}

/// Returns whether `data` has `text`, also within zstd frames, which packs and Parquet files use.
fn has_text(data: &[u8], text: &str) -> bool {
    let has_it_compressed = |start: usize| {
        let mut decoded = Vec::new();
        let decoder = zstd::Decoder::with_buffer(&data[start..]).unwrap();
        // A frame that is cut off still shows its beginning.
        drop(decoder.single_frame().read_to_end(&mut decoded));
        has_text(&decoded, text)
    };
    let mut frames = (0..data.len()).filter(|start| data[*start..].starts_with(&ZSTD_MAGIC));
    data.windows(text.len()).any(|window| window == text.as_bytes())
        || frames.any(has_it_compressed)
}

/// Appends the names and the contents of everything below `path` to `data`. Files may vanish
/// meanwhile.
fn read_tree(path: &Path, data: &mut Vec<u8>) {
    data.extend(path.as_os_str().as_encoded_bytes());
    data.extend(fs::read(path).unwrap_or_default());
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        read_tree(&entry.path(), data);
    }
}

fn search(data: &[u8]) -> Found {
    if has_text(data, PRIVATE_CONTENT) {
        Everything
    } else if has_text(data, PRIVATE_NAME) {
        Names
    } else {
        Nothing
    }
}

#[test]
fn nothing_private_leaves_unless_the_owner_chose_that() {
    require_etcd();
    let world = shared_world();
    let kubo = KuboDaemon::start(&world);
    let bucket = S3Server::start(&world);
    let etcd = Etcd::start(&world, Default::default());
    world.distrust_network();

    let node = format!("127.0.0.1:{}", kubo.port());
    // The other services get Kubo's address too: they must be refused before any request.
    let http = format!("http://{node}");
    let wallet = format!("0x{}", "ab".repeat(20));
    let mut shell = Shell { world: &world, variables: Vec::new() };
    for (name, value) in [
        ("CAIRN_PASSPHRASE", "a long passphrase for the backends".to_owned()),
        ("CONTENT", PRIVATE_CONTENT.to_owned()),
        ("NAME", PRIVATE_NAME.to_owned()),
        ("USER_ID", USER.to_owned()),
        ("FOLDER", world.text("owner/folder")),
        ("KUBO", format!("ipfs://{node}/volume?domain=kubo")),
        ("PINATA", format!("pinata://v?auth=env:JWT&api={http}&uploads={http}&gateway={http}")),
        ("FILECOIN", format!("filecoin+{http}/v?wallet={wallet}&payee={wallet}&rpc={http}")),
        ("BUCKET", bucket.url("place", "&domain=bucket")),
        ("SUCCESSOR", world.backend_url("successor")),
        ("ETCD", format!("etcd://127.0.0.1:{}/lab?node=a", etcd.port)),
        ("VAULT", world.backend_url("vault") + "&encrypt=1"),
        ("NODE", node),
    ] {
        shell.set(name, value);
    }

    let plain = world.volume(&["disk", "cloud"], "min=2,target=3");
    let sealed = world.folder("sealed");
    shell.run("mkdir -m 700 owner; cairn init --volume sealed --backend $VAULT").ok();
    let _sites = [shell.mount("PLAIN", &plain), shell.mount("SEALED", &sealed)];
    shell.run(PLANT).ok();

    let mut faults = Vec::new();
    for Way(script, expected_text, place, allowed) in WAYS {
        let run = shell.run(script);
        let output = format!("{}{}", run.stdout, run.stderr);

        let mut arrived = Vec::new();
        match place {
            Kubo => read_tree(&kubo.repo().join("blocks"), &mut arrived),
            Bucket => read_tree(&bucket.download("place"), &mut arrived),
            Directory(name) => {
                shell.run("cairn sync $PLAIN && cairn checkpoint --now $PLAIN").ok();
                read_tree(&world.path(name), &mut arrived);
            }
            Output => arrived.extend(output.as_bytes()),
        }

        let found = search(&arrived);
        if found != *allowed || !output.contains(expected_text) {
            faults.push(format!("{script}\n  found {found:?}, and it printed: {output:.600}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
