//! `meshctl token` and `meshctl join TOKEN`.

use std::fs;
use std::time::Duration;

use meshwork_lab::{Lab, administer};

use crate::support::wait_until_healthy;

const SECRET_B: &str = "2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b";

/// `$1` and `$2` are the directories of h1 and h2, and `$3` is h1's address.
const SCRIPT: &str = r#"
trap 'echo "failed at line $LINENO: $BASH_COMMAND"' ERR
H1=$1 H2=$2 CONFIG=/etc/meshwork/meshd.toml STATE=/var/lib/meshwork
h1() { meshctl --socket $H1/meshd.sock "$@"; }
h2() { meshctl --socket $H2/meshd.sock "$@"; }
eventually() { for _ in $(seq 300); do eval "$1" && return; sleep 0.1; done; false; }
refused() {
    ! meshctl join "${@:2}" 2>/run/error || exit 1
    cat /run/error
    grep -q "$1" /run/error
    [ ! -e $CONFIG ]
    [ ! -e $STATE/secret ]
}
reset() { rm -f $CONFIG $STATE/secret $STATE/cluster-secret-*; }
new_token() { h2 token create -o json "$@" >/run/created; TOKEN=$(field token) ID=$(field id); }
field() { sed -n "s/^ *\"$1\": \"\(.*\)\",\$/\1/p" /run/created; }

# Without systemd, `join` stops after the preflight check.
mv /run/systemd/system /run/systemd/off
new_token --ttl 1s
SHORT=$TOKEN SHORT_ID=$ID

for address in 0.0.0.0 '[::]:6783' 224.0.0.1 198.18.0.300; do
    ! h2 token create --address "$address" 2>/run/error || exit 1
    grep -q 'invalid address' /run/error
done

# h1 is contacted and h2 counts. A failed join does not use the token up.
new_token --uses 1 --address "$3"
! grep -qi "$(cat $H1/secret)" /run/created || exit 1
! meshctl join "$TOKEN" --ipam-range 198.18.0.0/16 || exit 1
eventually "h1 token list | grep $ID | grep -q 1/1"
meshctl join --token-file - <<<"$TOKEN"
cmp $STATE/secret $H1/secret
cat $CONFIG
grep -F 'ipam-range = ["10.48.0.0/12"' $CONFIG
grep -F 'other-range = ["10.64.0.0/12"]' $CONFIG
grep -F 'ipam-pool = ["db=10.49.0.0/24"]' $CONFIG
grep -F 'dns-domain = "corp.test"' $CONFIG
grep -F 'cluster = "east"' $CONFIG
grep -F "cluster-secret = [\"b=$STATE/cluster-secret-0\"]" $CONFIG
reset
refused 'no uses left' "$TOKEN"
refused 'incomplete or altered' "${TOKEN%?}"

# A join that is refused for its cluster is not counted.
new_token --cluster b --uses 1
h2 cluster remove b
refused 'was removed from the mesh' "$TOKEN"
h2 token list | grep $ID | grep 0/1
h2 cluster admit b
meshctl join "$TOKEN"
grep -q ^2b2b $STATE/secret
[ ! -e $STATE/cluster-secret-0 ]
grep -F 'cluster = "b"' $CONFIG
reset
eventually "h1 token list | grep -q $ID"
h1 token revoke $ID
refused 'was revoked' "$TOKEN"
eventually "! h1 token list | grep -q $ID"

eventually "! h2 token list | grep -q $SHORT_ID"
refused 'has expired' "$SHORT"

mv /run/systemd/off /run/systemd/system
h1 token create >/run/token
meshctl join --token-file /run/token
meshctl status --wait
eventually "h1 peers | grep -c alive | grep -x 3"
! grep -F -e "$(cut -d+ -f3 /run/token)" -e "$(cat $H1/secret)" $H1/log $H2/log /run/log || exit 1
echo finished
"#;

#[test]
fn a_token_carries_the_settings_and_is_limited_by_time_uses_and_revocation() {
    let file = "/run/meshlab/tokens/of-b";
    let settings = [
        ("MESHD_CLUSTER", "east"),
        ("MESHD_IPAM_RANGE", "10.48.0.0/12"),
        ("MESHD_OTHER_RANGE", "10.64.0.0/12"),
        ("MESHD_IPAM_POOL", "db=10.49.0.0/24"),
        ("MESHD_DNS_DOMAIN", "corp.test"),
        ("MESHD_CLUSTER_SECRET", &format!("b={file}")),
    ];
    let lab = settings.iter().fold(Lab::build("tokens").unwrap().hosts(3), |lab, (name, value)| {
        lab.environment(1, name, value).environment(2, name, value)
    });
    let lab = lab.without_daemons().unwrap();
    fs::write(file, SECRET_B).unwrap();
    let members = [1, 2].map(|number| lab.host(number));
    members.iter().for_each(|host| host.start().unwrap());
    members.iter().for_each(|host| drop(wait_until_healthy(host)));

    super::wait_for_members(&members);

    let [first, second] = members.map(|host| host.directory().display().to_string());
    let address = members[0].underlay()[0].to_string();
    let mut shell = administer(lab.host(3), "192.0.2.99", SCRIPT, &[&first, &second, &address]).unwrap();
    shell.wait_for("finished\n", Duration::from_secs(120)).unwrap();
}
