# shellcheck shell=bash disable=SC2016,SC2154 # The guest expands quoted scripts, and `run` sets the addresses.
# The steps of `make test-vm`, sourced by `run`. A selection must begin with `install join docker`; `sandbox`, `nftables` and `reboot`
# need `policy`, and `reboot` needs `docker_network`.
# `nftables` also flushes Docker's rules, so `purge` then needs `reboot`.

# shellcheck disable=SC2034
STEPS=(install forwarding_control join docker docker_network forwarding allow_source resolved reload networkd network_manager
    flow_cache policy sandbox resolv_conf nftables firewalld ufw reboot host_firewall_off purge)

# Not run by default: evaluates commands from standard input, such as `guest 'meshctl status'`.
step_debug() {
    local command
    while read -r command; do
        eval "$command" || echo "exit status $?"
    done
}

# `docker exec` takes seconds under emulation.
in_web() { guest "nsenter --all --target $web_pid /bin/busybox $1"; }
fetch() { inside remote curl --noproxy '*' -fsS --max-time 5 "http://$1/"; }
pings() { ping -c 2 -W 3 "$1"; }
main_pid() { guest 'systemctl show --value -p MainPID meshwork'; }
add_setting() { guest "echo '$1' >>/etc/meshwork/meshd.toml; systemctl reload meshwork"; }
remove_setting() { guest "sed -i '/^$1/d' /etc/meshwork/meshd.toml; systemctl reload meshwork"; }
host_port_is_open() { socat -u "TCP:$GUEST:81,connect-timeout=5" -; }

attach_web() {
    local addresses
    web_pid=$(guest 'docker inspect -f "{{.State.Pid}}" web')
    addresses=$(guest 'meshctl --timeout 120 attach web') || { echo "$addresses" && return 1; }
    read -r web4 web6 <<<"$addresses"
}

check_traffic() {
    check "$1: TCP to the container, IPv4" eventually prints web fetch "$web4"
    check "$1: TCP to the container, IPv6" eventually prints web fetch "[$web6]"
    check "$1: DNS and TCP from the container" eventually prints remote in_web 'nc -w 5 remote.mesh.local 80'
    check "$1: TCP from a pod to the LAN" eventually prints lan guest "ip netns exec box busybox nc -w 5 $LAN 80"
    check "$1: status is healthy" guest 'meshctl status --wait'
}

# Streams from a pod to an echo server until the cache has forwarded packets, and checks what returned.
is_cached() {
    guest "cached() { meshctl status -o json | sed -n '/\"flow_cache\"/,/}/s/.*\"packets\": //p'; }
        before=\$(cached)
        seq 3000000 >/run/sent
        ip netns exec box socat -t 30 - 'TCP:$1:7' </run/sent | cmp - /run/sent
        [ \$(cached) -gt \$((before + 500)) ]"
}

step_flow_cache() {
    if [ "$kernel" = 6.12 ]; then
        socat TCP-LISTEN:7,fork,reuseaddr EXEC:cat &
        inside remote socat TCP6-LISTEN:7,fork,reuseaddr EXEC:cat &
        check "flow cache: the tunnel, IPv4" eventually is_cached "$remote4"
        check "flow cache: the tunnel, IPv6" eventually is_cached "[$remote6]"
        check "flow cache: masquerading to the LAN" eventually is_cached "$LAN"
        check_traffic "with the flow cache"
        return
    fi
    check "flow cache: status names the kernel" guest 'meshctl status | grep "nftables only.*Linux 6.6"'
    check_traffic "without the flow cache"
    [ "$kernel" = 6.1 ] || return 0
    # This kernel has no tcx hooks, so `tc` presents the programs to its verifier, with the daemon's capabilities.
    guest 'ip link add verifier type veth && tc qdisc add dev verifier clsact'
    local program
    for program in mw_{from,to}_{ether,tun}; do
        check "flow cache: the verifier accepts $program" guest "setpriv --bounding-set -all,+bpf,+net_admin \
            tc filter add dev verifier ingress bpf direct-action object flow_cache.o program $program"
    done
    guest 'ip link delete verifier'
}

# Pings an address from the remote pod while a guest script runs, and prints one line per reply.
replies_during() {
    local ping status=0
    nsenter --net=/run/netns/remote ping -i 0.25 "$1" >/run/ping &
    ping=$!
    guest "$2" >&2 || status=$?
    # The guest answers in order, so every earlier request has been handled after this one.
    inside remote ping -c 1 -w "$SETTLE_TIMEOUT" "$web4" >/dev/null || status=$?
    kill -INT $ping
    wait $ping
    sed -n 's/.*bytes from.*icmp_seq=\([0-9]*\).*/\1/p' /run/ping | sort -nu
    return $status
}

loses_nothing() {
    replies_during "$web4" "$1" | awk '{ last = $1 } END { print NR " of " last " replies"; exit NR == 0 || NR != last }'
}

leaks_nothing() {
    replies_during "$db4" "$1" | awk 'END { print NR " forbidden replies"; exit NR != 0 }'
}

step_install() {
    check "the package installs" guest 'dpkg -i meshwork.deb'
    check "the preflight check passes" guest 'meshctl check install'
    guest 'systemd-run --quiet socat TCP-LISTEN:81,fork,reuseaddr EXEC:true'
}

# Creates a network behind the guest that has nothing to do with the mesh.
step_forwarding_control() {
    guest 'ip netns add other; ip link add other0 up type veth peer eth0 netns other; ip address add 198.51.100.1/24 dev other0
        ip -n other link set eth0 up; ip -n other address add 198.51.100.2/24 dev eth0; ip -n other route add default via 198.51.100.1
        sysctl -qw net.ipv4.ip_forward=1'
    ip route add 198.51.100.0/24 via "$GUEST"
    check "control: ip_forward alone makes the guest a router" eventually pings 198.51.100.2
    guest 'sysctl -qw net.ipv4.ip_forward=0'
}

step_join() {
    guest 'meshctl secret generate --file wrong'
    check "a wrong secret fails with the reason" prints 'refused.*secret' fails guest "meshctl join $PEER --secret-file wrong --timeout 180"
    check "the service is disabled again" prints disabled fails guest 'systemctl is-enabled meshwork'
    check "the retry succeeds" prints '^joined' guest "meshctl join $PEER --secret-file secret --timeout 180"
    check "a namespace attaches" guest 'ip netns add box; meshctl --timeout 120 attach box'
}

step_docker() {
    guest 'systemctl start docker; mkdir -p image/bin; cp /bin/busybox image/bin; echo web >image/index.html
        tar -C image -c . | docker import - busybox
        docker run -d --name web --dns 169.254.67.53 -p 8080:80 --stop-signal KILL busybox /bin/busybox httpd -f' >>"$logs/docker.log"
    check "the container attaches" attach_web
    check_traffic "Docker started after meshd"
    check "Docker's own NAT works" prints lan in_web "nc -w 5 $LAN 80"
    check "Docker's published port works" prints web curl --noproxy '*' -fsS --max-time 10 "http://$GUEST:8080/"
    check "check install passes" guest 'meshctl check install --wait'
}

# The address of the container on a `meshwork` network. The network is not named shop, because `policy` isolates that namespace.
readonly STORE=10.40.0.10

step_docker_network() {
    check "joining started the driver" guest 'systemctl is-active mesh-docker.socket mesh-docker.service'
    check "a network is created" guest 'docker network create -d meshwork --subnet 10.40.0.0/24 --opt isolated=false store'
    check "it gets the mesh's IPAM" eventually prints meshwork guest 'docker network inspect -f "{{.IPAM.Driver}}" store'
    check "a container joins it" guest \
        "docker run -d --name store --network store --ip $STORE --restart always --stop-signal KILL busybox /bin/busybox httpd -f"
    check "the other node reaches it" eventually prints web fetch $STORE
    # Docker does not know this name, and the host's resolver does not know its short form.
    guest 'meshctl dns add static.store 192.0.2.7' >>"$logs/docker.log"
    check "the sandboxed driver answers its queries" eventually prints 192.0.2.7 \
        guest 'docker exec store /bin/busybox nslookup -type=a static. 127.0.0.11'
    check "and passes other names to Docker" eventually prints 'Address: 172\.' guest \
        'docker network create side; docker network connect --alias beside side store
        docker exec store /bin/busybox nslookup -type=a beside. 127.0.0.11 || true
        docker network disconnect side store; docker network rm side'
    check "the status lists the container" eventually prints 'containers: 1' guest 'meshctl status'
    check "a stopped Docker is not activated again" guest 'systemctl stop docker; sleep 12; ! systemctl is-active docker'
    guest 'systemctl start docker; docker start web'
    check "the container returns with Docker" eventually prints web fetch $STORE
    check "the attached container is attached again" eventually prints web fetch "$web4"
    web_pid=$(guest 'docker inspect -f "{{.State.Pid}}" web')
    # A reattached container keeps its IPv4 address, but gets another IPv6 address.
    web6=$(guest "nsenter --net --target $web_pid ip -6 -o address show scope global" | sed -n 's|.*inet6 \([^/]*\)/.*|\1|p')
}

step_forwarding() {
    check "control: the guest reaches the unrelated network" guest 'ping -c 1 -W 5 198.51.100.2'
    check "the guest does not route unrelated traffic" fails pings 198.51.100.2
    check "an unattached container reaches the LAN, but no pod" guest \
        "docker run --rm busybox /bin/busybox sh -c 'busybox ping -c 1 -W 5 $LAN && ! busybox ping -c 2 -W 3 $remote4'"
}

step_allow_source() {
    ip route add 10.32.0.0/12 via "$GUEST"
    check "a LAN machine with a route reaches no pod" fails pings "$remote4"
    check "allow-source is accepted" add_setting "allow-source = [\"$LAN/32\"]"
    check "an allowed source reaches pods" eventually pings "$remote4"
    check "allow-source is removed" remove_setting allow-source
}

step_resolved() {
    check "the host resolves a pod" eventually prints "$remote4" guest 'getent ahostsv4 remote.mesh.local'
    check "reverse lookup, IPv4" eventually prints remote.mesh.local guest "getent hosts $remote4"
    guest 'systemctl restart systemd-resolved'
    check "reverse lookup after a restart, IPv6" eventually prints remote.mesh.local guest "getent hosts $remote6"
    check "other queries are not sent to meshd" prints ': no' guest 'resolvectl default-route meshwork0'
}

# Without systemd-resolved, meshd edits the file itself.
step_resolv_conf() {
    guest "mv /etc/resolv.conf resolv.link; echo nameserver $LAN >/etc/resolv.conf; systemctl reload meshwork"
    check "meshd becomes the first name server" eventually prints 127.0.67.53 guest 'grep -m 1 ^nameserver /etc/resolv.conf'
    check "the host resolves a pod" eventually prints "$remote4" guest 'getent -s dns ahostsv4 remote.mesh.local'
    guest 'mv resolv.link /etc/resolv.conf; systemctl reload meshwork'
}

step_reload() {
    local before
    before=$(main_pid)
    check "a reload with an invalid setting fails" fails add_setting 'unknown = 1'
    guest 'sed -i /^unknown/d /etc/meshwork/meshd.toml'
    check "a refused takeover fails" fails add_setting 'listen = "0.0.0.0:7000"'
    guest 'sed -i /^listen/d /etc/meshwork/meshd.toml'
    check "the old daemon still runs" prints "^$before\$" main_pid
    check "reinstalling the package loses no packet" loses_nothing 'dpkg -i meshwork.deb'
    check "a new daemon runs" test "$(main_pid)" -gt "$before"
    check "it stops cleanly" guest 'systemctl stop meshwork; test ! -e /run/meshwork/meshd.sock'
    check "it starts again" guest 'systemctl start meshwork; meshctl status --wait'
    check "traffic resumes" eventually prints web fetch "$web4"
}

# Prints the routes, rules and nexthops of ours that the kernel deletes while a guest script runs.
deleted_during() {
    guest "ip monitor route rule nexthop >monitor & trap 'kill \$!' EXIT; $1; grep 'Deleted.*proto 83' monitor || echo none"
}

step_networkd() {
    local settings=/usr/lib/systemd/networkd.conf.d/meshwork.conf
    local restart='systemctl restart systemd-networkd; /lib/systemd/systemd-networkd-wait-online --any'
    # Otherwise networkd removes the uplink's own address for a moment, which interrupts the underlay.
    guest 'for f in /etc/systemd/network/*.network; do printf "KeepConfiguration=static\n" >>$f; done'
    guest 'printf "[Match]\nName=m*\n" >/etc/systemd/network/90-catch-all.network'
    check "a restart deletes no route, rule or nexthop" prints '^none$' deleted_during "$restart"
    check "a restart loses no packet" loses_nothing "$restart"
    check "a catch-all file claims none of our links" prints '^unmanaged $' guest \
        'networkctl --no-legend list "m*" | awk "{ print \$NF }" | sort -u | tr "\n" " "'
    check "udev applies our link file" prints 00-meshwork.link guest 'udevadm info /sys/class/net/mw*'
    check "control: without our settings it deletes routes" prints Deleted deleted_during "mv $settings .; $restart"
    guest "mv meshwork.conf $settings; $restart"
}

step_network_manager() {
    guest 'printf "[keyfile]\nunmanaged-devices+=interface-name:en*\n" >/etc/NetworkManager/conf.d/uplink.conf'
    check "a start deletes no route, rule or nexthop" prints '^none$' deleted_during 'systemctl start NetworkManager; until nm-online -sq; do sleep 1; done'
    check "our links are unmanaged" prints '^unmanaged $' guest \
        'nmcli -t -f DEVICE,STATE device | sed -n "s/^m.*://p" | sort -u | tr "\n" " "'
    check "control: it picks up Docker's bridge" prints docker0:connected guest 'nmcli -t -f DEVICE,STATE device'
    guest 'systemctl stop NetworkManager'
}

attach_db() {
    local addresses
    addresses=$(guest 'ip netns add db; meshctl --timeout 120 attach db --namespace shop --pod db') || { echo "$addresses" && return 1; }
    db4=${addresses%% *}
}

step_policy() {
    check "mesh-npc starts" guest 'systemctl enable --now mesh-npc'
    check "a pod attaches" attach_db
    check "control: it is reachable without a policy" eventually inside remote ping -c 1 -W 3 "$db4"
    guest 'echo "{ apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: { name: deny, namespace: shop },
        spec: { podSelector: {} } }" >/etc/meshwork/policies/deny.yaml'
    check "a policy isolates it" eventually fails inside remote ping -c 2 -W 3 "$db4"
}

step_nftables() {
    local restart='systemctl restart nftables; until nft list table inet meshwork-npc >/dev/null 2>&1; do sleep 1; done'
    if [ "$kernel" = 5.10 ]; then
        echo "note   before Linux 5.12 no table survives a flush: $(leaks_nothing "$restart" || true)"
    else
        check "no forbidden packet passes during a restart" leaks_nothing "$restart"
    fi
    check_traffic "nftables.service restarted"
    check "the policy is still enforced" fails inside remote ping -c 2 -W 3 "$db4"
}

step_firewalld() {
    # Under emulation, loading the rules can outlast firewall-cmd's D-Bus timeout.
    local ready='until firewall-cmd --state; do sleep 1; done'
    check "control: a host port is open" host_port_is_open
    check "firewalld starts" guest "firewall-offline-cmd --add-port 6783/udp; systemctl start firewalld; $ready"
    check_traffic firewalld
    check "firewalld reloads" guest "systemctl reload firewalld; $ready"
    check_traffic "firewalld reloaded"
    check "firewalld still protects the host" fails host_port_is_open
    guest 'systemctl stop firewalld'
}

# Leaves ufw enabled for the reboot.
step_ufw() {
    check "control: a host port is open" eventually host_port_is_open
    check "ufw starts" guest 'ufw allow 6783/udp; ufw --force enable'
    check_traffic ufw
    check "ufw reloads" guest 'ufw reload'
    check_traffic "ufw reloaded"
    check "ufw still protects the host" fails host_port_is_open
}

step_reboot() {
    # Docker starts first, which the driver's unit normally prevents.
    guest 'mkdir /etc/systemd/system/docker.service.d
        sed /^After=/d /lib/systemd/system/mesh-docker.service >/etc/systemd/system/mesh-docker.service
        printf "[Unit]\nBefore=meshwork.service\n" >/etc/systemd/system/docker.service.d/order.conf
        systemctl add-wants --quiet multi-user.target docker.service; systemd-run --quiet --on-active=3 systemctl reboot'
    wait_for_boot
    check "the node is healthy without any command" guest 'meshctl status --wait'
    check "so is the container on the Docker network" eventually prints web fetch $STORE
    check "a namespace attaches" guest 'docker start web; ip netns add box; meshctl --timeout 120 attach box'
    check "the container attaches" attach_web
    check_traffic "Docker and ufw started before meshd"
    check "the FORWARD policy is still DROP" prints '-P FORWARD DROP' guest 'iptables -S FORWARD'
    check "the isolated pod attaches" attach_db
    check "control: it reaches other pods" guest "ip netns exec db ping -c 1 -w 20 $remote4"
    check "the policy is enforced" fails inside remote ping -c 2 -W 3 "$db4"
}

has_no_iptables_rules() { guest 'iptables-save >rules; ip6tables-save >>rules; ! grep -iE "meshwork|mw\+" rules'; }

step_host_firewall_off() {
    check "control: iptables has rules of ours" fails has_no_iptables_rules
    check "host-firewall off is accepted" add_setting 'host-firewall = "off"'
    check "our rules are removed" eventually has_no_iptables_rules
    check "the host's firewall blocks pods" fails fetch "$web4"
    check "status reports it" eventually prints 'probe|FORWARD' fails guest 'meshctl status'
    check "the setting is removed" remove_setting host-firewall
    check_traffic "host-firewall auto"
}

step_purge() {
    guest 'docker rm --force store; docker network prune --force' >>"$logs/docker.log"
    check "purging lists the remaining sysctls" prints 'net.ipv4.ip_forward = 1' guest 'dpkg --purge meshwork'
    check "no file remains" guest '! find /run /etc /var/lib -iname "*meshwork*" -o -name "mesh-npc*" | grep .'
    check "no process remains" guest '! pgrep -a mesh'
    check "no iptables rule remains" has_no_iptables_rules
    check "no kernel object remains" guest \
        '! { nft list ruleset; ip address; ip -d rule; ip route show table all; } | grep -iE "meshwork|: mw|proto 83|169\.254\."'
    check "Docker still works" prints lan in_web "nc -w 5 $LAN 80"
}
