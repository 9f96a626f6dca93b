#!/usr/bin/env bash
# Follows the Samba guide, and uses the share and its Previous Versions with smbclient.
# usage: tests/install/samba.sh CAIRN_BINARY   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

guides=$scratch/source/src/docs/guide
share=/srv/cairn/shared
cairn() { runuser -u nas -- cairn "$@"; }
smb() { smbclient //127.0.0.1/shared -A /run/login -c "$1"; }
versions() { smb "allinfo $1" | grep '^@GMT-' | sort; }

install "$scratch/built" /usr/bin/cairn
bash -euxc "$(tested_commands "$guides/service.md" | grep -v systemctl)"
cairn config set restore_points.quiet_s=1 --volume /var/lib/cairn/shared
cairn mount $share --volume /var/lib/cairn/shared -o allow_other
printf '[global]\ninterfaces = 127.0.0.1\nbind interfaces only = yes\nload printers = no\n' >/etc/samba/smb.conf
awk '/^```/ { inside = /ini/; next } inside' "$guides/samba.md" >>/etc/samba/smb.conf
mkdir /run/samba
printf 'secret\nsecret\n' | bash -euxc "$(tested_commands "$guides/samba.md" | sed '/systemctl/d; s/smbpasswd/& -s/')"
printf 'username = alice\npassword = secret\n' >/run/login
smbd --daemon
wait_until smb ls

cd /home
head -c 3000000 /dev/urandom >first
echo second >second
smb 'mkdir papers; put first papers/draft; put second papers/deleted; put second papers/draft:tags'
cmp first $share/papers/draft
smb 'get PAPERS/Draft:tags stream'
cmp second stream
# A restore point precedes the first loss after a quiet time.
sleep 3
smb 'put second papers/draft; del papers/deleted'
wait_until versions papers/draft
version=$(versions papers/draft | tail -n 1)
smb "get $version/papers/draft old; get $version/papers/deleted undeleted; get papers/draft new"
cmp first old
cmp second undeleted
cmp second new
smb "ls $version/papers/*" | grep deleted
if smb "put second $version/papers/draft"; then exit 1; fi

chattr +i $share/papers/draft
if smb 'put first papers/draft'; then exit 1; fi
cmp second $share/papers/draft
smbcontrol smbd shutdown
wait_until cairn umount $share
echo 'the share works'
