# Sourced by matrix.sh. The faults of a single machine. FAULT has a function `inject_FAULT`, and `repair_FAULT`
# if it needs a repair. Both act on $victim.
# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.

# Columns: the fault, the seconds within which the application must recover (see matrix.sh), and a pattern for
# the cause that doctor must name.
read -rd '' table <<END || true
kill             $fast    is not ready|does not respond
service_stopped  $fast    is stopped
power_cut        $fast    is down
reboot           $fast    is not ready|does not respond
pause            $slow    does not respond
cpu_starved      $fast    CPU|does not respond
frozen_disk      $fast    disk.*(hung|frozen|not respond)
full_disk        $slow    MiB are free|out of space
no_inodes        $slow    inodes
read_only_disk   $fast    [Rr]ead-only
link_down        $fast    interface .* is down
partition        $fast    reaches no other
partition_in     $fast    reaches no other
partition_out    $fast    reaches no other
peer_port        $fast    2380
api_port         $fast    dport 6443 drop
loss             $fast    lost|loss
delay            $fast    slow
address_lost     $fast    no longer has its address
address_changed  $slow    no longer has its address
lower_mtu        $fast    MTU
overlay_mtu      $fast    MTU
overlay_deleted  $fast    pods are unreachable
routes_deleted   $fast    pods are unreachable
default_route    $fast    route
no_forwarding    $fast    does not forward
ruleset_flushed  $fast    rules
input_drop       $fast    chain .input. .* drops
forward_drop     $manual  chain .forward. .* drops
clock_ahead      $fast    clock is .* ahead
clock_behind     $fast    clock is .* behind
host_name        $fast    name
END

# ---- Processes and power

# Kills the supervisor, the server, the agent and their helpers. systemd restarts them. During an upgrade, the
# server and the agent are not children of the supervisor.
inject_kill() {
	on "$victim" 'main=$(systemctl show --value -p MainPID kontiki)
		kill -KILL $({ echo $main; pgrep -P $main; pgrep -f "^[^ ]+ (server|agent) --supervised"; } | sort -un)'
}

inject_service_stopped() { on "$victim" 'systemctl stop kontiki'; }
repair_service_stopped() { on "$victim" 'systemctl start kontiki'; }

inject_power_cut() { "$machine" cut "$victim"; }
repair_power_cut() { boot "$victim"; }

inject_reboot() {
	# The shutdown may kill the command.
	on "$victim" 'systemctl reboot' || true
	await "$victim has shut down" is_off "$victim"
	boot "$victim"
}

# Stops every process of the machine. Its kernel still forwards packets and accepts connections.
inject_pause() { "$machine" run "$victim" bash -c 'kill -STOP -1'; }
repair_pause() { "$machine" run "$victim" bash -c 'kill -CONT -1'; }

inject_cpu_starved() { on "$victim" 'systemctl set-property --runtime kontiki CPUQuota=1%'; }
repair_cpu_starved() { on "$victim" 'systemctl set-property --runtime kontiki CPUQuota='; }

# ---- The disk at /var/lib

inject_frozen_disk() { "$machine" lan fsfreeze --freeze "$(disk "$victim")"; }
repair_frozen_disk() { "$machine" lan fsfreeze --unfreeze "$(disk "$victim")"; }

# COMMAND: repeats the command like a runaway job, which also takes whatever Kontiki frees.
fill() { on "$victim" "mkdir /var/lib/fill; systemd-run --quiet --unit fill --working-directory /var/lib/fill bash -c 'while :; do $1; sleep 2; done 2>/dev/null'"; }
stop_filling() { on "$victim" 'systemctl stop fill; rm -r /var/lib/fill'; }

inject_full_disk() { fill 'fallocate -l 9G $SRANDOM'; }
repair_full_disk() { stop_filling; }

inject_no_inodes() { fill 'while : >$SRANDOM; do :; done'; }
repair_no_inodes() { stop_filling; }

# After an error, ext4 refuses all writes until it is checked and mounted again.
inject_read_only_disk() {
	local device
	device=$("$machine" lan findmnt --noheadings --output SOURCE "$(disk "$victim")")
	echo test >"/sys/fs/ext4/${device##*/}/trigger_fs_error"
}
repair_read_only_disk() {
	"$machine" cut "$victim"
	"$machine" lan umount "$(disk "$victim")"
	"$machine" lan e2fsck -fy "$(disk "$victim").img" &>/dev/null || (($? == 1))
	mount_disk "$victim"
	boot "$victim"
}

# ---- The network between the machines

# RULE...: drops matching frames in the switch, where the victim cannot see the rules.
drop() {
	"$machine" lan nft "add table bridge fault; add chain bridge fault c { type filter hook forward priority 0; }
		$(printf 'add rule bridge fault c %s drop\n' "$@")"
}
stop_dropping() { "$machine" lan nft delete table bridge fault; }

# The clients are attached to the switch itself, so they still reach a partitioned machine.
inject_partition() { drop "iifname $victim" "oifname $victim"; }
repair_partition() { stop_dropping; }

inject_partition_in() { drop "oifname $victim ether type ip"; }
repair_partition_in() { stop_dropping; }

inject_partition_out() { drop "iifname $victim ether type ip"; }
repair_partition_out() { stop_dropping; }

inject_peer_port() { drop {i,o}"ifname $victim tcp dport 2380"; }
repair_peer_port() { stop_dropping; }

inject_loss() { drop {i,o}"ifname $victim numgen random mod 100 < 3"; }
repair_loss() { stop_dropping; }

# Not every kernel has netem. Instead, 25 pings of 1,250 bytes circulate through a queue that drains at
# 2 Mbit/s, which delays all packets to the victim by 125 ms.
inject_delay() {
	"$machine" lan tc qdisc add dev "$victim" root tbf rate 2mbit burst 3kb limit 1mb
	on "$victim" 'for _ in {1..25}; do systemd-run --quiet --slice delay.slice ping -qA -s 1208 192.168.50.1; done'
}
repair_delay() {
	on "$victim" 'systemctl stop delay.slice'
	"$machine" lan tc qdisc delete dev "$victim" root
}

# ---- The machine's network configuration

restore_address() { "$machine" address "$victim" "$(usual_address "$victim")"; }

inject_link_down() { on "$victim" 'ip link set eth0 down'; }
repair_link_down() { on "$victim" 'ip link set eth0 up; ip route replace default via 192.168.50.1'; }

inject_address_lost() { on "$victim" 'ip address flush dev eth0 scope global'; }
repair_address_lost() { restore_address; }

inject_address_changed() { "$machine" address "$victim" "192.168.50.3${victim#s}"; }
repair_address_changed() { restore_address; }

inject_lower_mtu() { on "$victim" 'ip link set eth0 mtu 1300'; }
repair_lower_mtu() { on "$victim" 'ip link set eth0 mtu 1500'; }

# The cluster uses VXLAN for the faults whose names start with `overlay`.
inject_overlay_mtu() { inject_lower_mtu; }
repair_overlay_mtu() { repair_lower_mtu; }

inject_overlay_deleted() { on "$victim" 'ip link delete "$(ip -json link show type vxlan | jq -r ".[].ifname // empty")"'; }

# The routes to other nodes' pods, and to the machine's own.
inject_routes_deleted() { on "$victim" 'ip route flush proto 177; ip route flush proto 178'; }

inject_default_route() { on "$victim" 'ip route delete default'; }
repair_default_route() { on "$victim" 'ip route add default via 192.168.50.1'; }

inject_no_forwarding() { on "$victim" 'sysctl -qw net.ipv4.ip_forward=0'; }
repair_no_forwarding() { on "$victim" 'sysctl -qw net.ipv4.ip_forward=1'; }

# ---- The machine's firewall

# HOOK POLICY RULES
firewall() { on "$victim" "nft 'table inet filter { chain $1 { type filter hook $1 priority 0; policy $2; iif lo accept; $3; }; }'"; }
remove_firewall() { on "$victim" 'nft delete table inet filter'; }

inject_ruleset_flushed() { on "$victim" 'nft flush ruleset'; }

inject_api_port() { firewall input accept 'tcp dport 6443 drop'; }
repair_api_port() { remove_firewall; }

inject_input_drop() { firewall input drop 'ct state established,related accept'; }
repair_input_drop() { remove_firewall; }

inject_forward_drop() { firewall forward drop 'ct state established,related accept'; }
repair_forward_drop() { remove_firewall; }

# ---- The clock and the name

# DAYS: the machines share the host's clock, so a preloaded library shifts the time for the service and doctor.
shift_clock() { on "$victim" "echo $(($1 * 86400)) >/etc/clock-offset.new; mv /etc/clock-offset{.new,}"; }

inject_clock_ahead() { shift_clock 730; }
repair_clock_ahead() { shift_clock 0; }

inject_clock_behind() { shift_clock -730; }
repair_clock_behind() { shift_clock 0; }

rename() { on "$victim" "echo $1 >/etc/hostname; hostname $1; systemctl restart --no-block kontiki"; }

inject_host_name() { rename other; }
repair_host_name() { rename "$victim"; }
