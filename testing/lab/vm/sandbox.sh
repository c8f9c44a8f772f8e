# shellcheck shell=bash disable=SC2016,SC2154 # The guest expands quoted scripts, and other steps set the addresses.
# The step `sandbox` of `make test-vm`. It probes the services without their sandbox as a control, upgrades the package under
# traffic, and probes them again.

readonly SERVICES='meshwork mesh-docker mesh-npc mesh-aws'

# Runs a script with a service's view of the file system.
in_unit() { guest "nsenter --mount --target \$(systemctl show --value -p MainPID $1) sh -c $(printf %q "$2")"; }

# Prints which of some things that no service needs are possible. Bit 16 is CAP_SYS_MODULE.
excess_of() {
    in_unit "$1" "status=/proc/\$(head -n 1 /sys/fs/cgroup/system.slice/$1.service/cgroup.procs)/status"'
        grep -q "^Seccomp:.2" $status || printf "syscalls "
        grep -q "^NoNewPrivs:.1" $status || printf "setuid "
        [ $((0x$(sed -n "s/^CapBnd:.//p" $status) >> 16 & 1)) = 0 ] || printf "modules "
        for path in /usr/bin /etc/systemd/system /proc/sys/kernel/core_pattern; do [ ! -w $path ] || printf "%s " $path; done
        echo end'
}

# Prints the ways in which a sidecar can get at the mesh secret.
secret_paths_of() {
    in_unit "$1" 'printf "POST /v1/secret/export HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}" |
        socat -t 60 - UNIX:/run/meshwork/meshd.sock,shut-none |
        sed -nE "1 { s/.* 200 .*/export /p; / 403 /! s/^HTTP.*/unexpected /p }" | tr -d "\n"
        [ -S /run/meshwork/meshd.sock ] || printf "no-socket "
        [ ! -e /var/lib/meshwork/secret ] || printf "file "
        [ ! -e /run/systemd/private ] || printf "systemd "
        [ ! -e /run/docker.sock ] || printf "docker "
        echo end'
}

step_sandbox() {
    local unit
    # No underlay address is in this subnet, so mesh-aws reads the daemon's state and calls no AWS service.
    guest 'printf "%s\n" MESH_AWS_ROUTE_TABLE=rtb-0000000a MESH_AWS_NODE_SUBNET=203.0.113.0/24 AWS_EC2_METADATA_DISABLED=true \
        AWS_REGION=us-east-1 AWS_ENDPOINT_URL=http://127.0.0.1:9 >/etc/meshwork/mesh-aws.env'
    guest "sed -i -E '/^(Protect|Restrict|Private|Temporary|Bind|ReadOnly|ReadWrite|Inaccessible|SystemCall|Capability|NoNew|Device|Lock|Memory)/d' \
        /lib/systemd/system/mesh*.service; systemctl daemon-reload"
    check "the services start without the sandbox" guest "systemctl restart $SERVICES; meshctl status --wait --timeout 180"
    for unit in $SERVICES; do
        check "control: $unit is unconfined without the sandbox" \
            prints '^syscalls setuid modules /usr/bin /etc/systemd/system /proc/sys/kernel/core_pattern end$' excess_of "$unit"
    done
    for unit in mesh-npc mesh-aws; do
        check "control: $unit can then get the secret" prints '^export file systemd docker end$' secret_paths_of $unit
    done

    check "traffic resumes" eventually prints web fetch "$web4"
    check "an upgrade to the sandbox loses no packet" loses_nothing 'dpkg -i meshwork.deb'
    check "it needs no drop-in" guest '! ls /etc/systemd/system/mesh*.d'
    for unit in $SERVICES; do
        check "$unit is confined" prints '^end$' excess_of "$unit"
    done
    for unit in mesh-npc mesh-aws; do
        check "$unit cannot get the secret" prints '^end$' secret_paths_of $unit
    done
    check "mesh-aws reads the daemon's state and reports" eventually prints 'outside --node-subnet' guest 'meshctl status'
    check "the policy is still enforced" fails inside remote ping -c 2 -W 3 "$db4"
    check "a namespace that is created now attaches" guest 'ip netns add late; meshctl --timeout 120 attach late'
    check "meshd sees that namespace" prints nsfs in_unit meshwork 'stat -f -c %T /run/netns/late'
    check "no lease looks orphaned" guest \
        'orphans=$(meshctl --timeout 120 ipam reclaim --dry-run) && ! echo "$orphans" | grep -E "late|box|web"'
    check "meshd restores a sysctl" guest \
        'sysctl -qw net.ipv4.ip_forward=0; systemctl reload meshwork; until [ $(sysctl -n net.ipv4.ip_forward) = 1 ]; do sleep 1; done'
    check_traffic sandboxed
    check "mesh-aws-purge runs" guest 'systemctl start mesh-aws-purge; rm /etc/meshwork/mesh-aws.env'

    guest 'echo MESH_NPC_STATE_DIR=/srv >/etc/meshwork/mesh-npc.env; sed -i /^ProtectSystem/d /lib/systemd/system/meshwork.service'
    check "an upgrade notices a path outside the sandbox" prints 'mesh-npc.service.d.*/srv' guest 'dpkg -i meshwork.deb'
    check "that path stays writable" in_unit mesh-npc 'test -w /srv'
    guest 'rm -r /etc/meshwork/mesh-npc.env /etc/systemd/system/mesh-npc.service.d; systemctl daemon-reload; systemctl restart mesh-npc'
    check "control: without the drop-in it is not" in_unit mesh-npc 'test ! -w /srv'
    check "an upgrade succeeds while meshd is stopped" guest 'systemctl stop meshwork; rm -r /run/meshwork/sidecars; dpkg -i meshwork.deb'
    check "the node is healthy" guest 'systemctl start meshwork; meshctl status --wait --timeout 180'
}
