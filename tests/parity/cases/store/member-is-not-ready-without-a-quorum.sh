# A restarted member tells systemd that it is ready only once it has a quorum, so a rolling restart waits for it.
start_members 3
for n in 0 1 2; do kill_member $n; done
/usr/bin/python3 -uc 'import socket
server = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
server.bind("notify")
while True: print(server.recv(4096).decode())' >notifications.log &
within 10 "the socket" notify ls notify
NOTIFY_SOCKET=$OUT/notify start_member 0 3 existing
sleep 4
expect "notifications without a quorum" '!(*READY=1*)' "$(cat notifications.log)"
start_member 1 3 existing
within 30 "notifications with a quorum" '*READY=1*' cat notifications.log
