//! An administrator's shell on a host, with private system directories and mock systemd tools.

use std::path::Path;

use crate::error::Result;
use crate::host::Host;
use crate::host::binaries::Binaries;
use crate::net::namespace::Running;

/// Shell prelude that sets up the mounts and mocks.
const HOST: &str = r#"set -e
mount --make-rprivate /
mount -t tmpfs none /mnt
mkdir /mnt/lab && mount --bind /run/meshlab /mnt/lab
# Concurrent labs add and remove entries of /etc/netns.
mkdir /mnt/etc
find /etc -mindepth 1 -maxdepth 1 ! -name netns -exec cp -a -t /mnt/etc {} +
mount --bind /mnt/etc /etc
mount -t tmpfs none /run && mount -t tmpfs none /var/lib
mkdir -p /run/systemd/system /run/bin /run/meshlab && mount --bind /mnt/lab /run/meshlab
cat >/run/bin/systemctl <<'END'
#!/bin/bash
echo "$*" >>/run/told
case "$*" in
    "enable --now meshwork.service")
        line=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/meshwork.service)
        if [ -e /etc/meshwork/meshd.env ]; then set -a; . /etc/meshwork/meshd.env; fi
        $line >/run/log 2>&1 & echo $! >/run/daemon ;;
    "disable --now meshwork.service")
        kill $(cat /run/daemon); while kill -0 $(cat /run/daemon) 2>/dev/null; do sleep 0.05; done ;;
esac
END
cat >/run/bin/resolvectl <<'END'
#!/bin/bash
echo "$*" >>/run/resolved
mkdir -p /run/systemd/resolve/netif && touch /run/systemd/resolve/netif/$(ip -o link show dev $2 | cut -d: -f1)
END
chmod +x /run/bin/*
echo "hosts: files dns" >/etc/nsswitch.conf
printf '# by hand\nnameserver %s\n' "$ASKED" >/etc/resolv.conf && cp /etc/resolv.conf /run/before
PATH=$BIN:/run/bin:$PATH
"#;

/// Runs `script` with the arguments `words` in a private mount namespace on `host`. A mock `systemctl` starts and stops
/// the daemon, a mock `resolvectl` logs its calls, and `resolv.conf` points to `name_server`. Dropping the result kills
/// everything.
///
/// # Errors
/// If the shell cannot start.
pub fn administer(host: &Host, name_server: &str, script: &str, words: &[&str]) -> Result<Running> {
    let meshctl = Binaries::find()?.meshctl;
    let folder = meshctl.parent().unwrap_or(Path::new("/")).display();
    let script = format!("BIN={folder}\nASKED={name_server}\n{HOST}{script}");
    let shell =
        ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", &script, "host"];
    let line = shell.into_iter().chain(words.iter().copied());
    host.namespace().spawn(line, &host.directory().join("administrator.log"))
}
