#!/bin/bash
# A real Slurm cluster on this machine: "login" and node1 to node4, each with its own network, host name and processes.
# It has the users kim and eve in the group lab. It needs root and the packages slurm-wlm, munge and iproute2, and writes only FOLDER.
#
#   cluster.sh FOLDER start PATH...          the users may read each PATH, even below a private folder such as /root
#   cluster.sh FOLDER on MACHINE USER COMMAND...
#   cluster.sh FOLDER stop
#
# SETTINGS holds further lines of slurm.conf.
set -eu
folder=$1
export SLURM_CONF=$folder/slurm.conf

enter() { nsenter --target "$(cat "$folder/$1.init")" --net --uts --mount --pid --wd="$PWD" "${@:2}"; }

on() { enter "$1" setpriv --reuid "$2" --regid lab --clear-groups env HOME="$folder/home/$2" USER="$2" "${@:3}"; }

reveal() {  # PATH...: covers each private folder above a PATH with an open one that has only the PATHs
    local path top number=0
    for path; do mount --rbind "$path" "$folder/mounts/$((number += 1))"; done
    number=0
    for path; do
        number=$((number + 1))
        for top in $(namei --modes "$path" | awk 'NR > 2 { path = path "/" $2; if ($1 ~ /^d.*-$/) { print path; exit } }'); do
            [ "$top" = "$path" ] || mount -t tmpfs -o mode=755 none "$top"
        done
        mkdir -p "$path"
        mount --rbind "$folder/mounts/$number" "$path"
    done
}

init() {  # NAME PATH...: the first process of a machine. When it ends, the kernel ends all others.
    hostname "$1"
    for file in hosts passwd group; do mount --bind "$folder/$file" "/etc/$file"; done
    mount -t tmpfs -o mode=1777 none "$folder/local"  # a folder that the machines don't share
    reveal "${@:2}"
    ip link set lo up
    touch "$folder/$1.up"
    while :; do sleep 1000; done
}

machine() {
    setsid unshare --net --uts --pid --fork --mount-proc bash "$0" "$folder" init "$@" </dev/null >>"$folder/machines.log" 2>&1 &
    for _ in $(seq 600); do [ -e "$folder/$1.up" ] || sleep 0.05; done
    xargs <"/proc/$!/task/$!/children" >"$folder/$1.init"
}

start() {
    umask 022
    mkdir -p "$folder"/{state,local,home/kim,home/eve} "$folder"/mounts/{1..9}
    chown 4001:4000 "$folder/home/kim"
    chown 4002:4000 "$folder/home/eve"
    printf 'root:x:0:0::/root:/bin/sh\nkim:x:4001:4000::%s:/bin/sh\neve:x:4002:4000::%s:/bin/sh\n' "$folder"/home/{kim,eve} >"$folder/passwd"
    printf 'root:x:0:\nlab:x:4000:\n' >"$folder/group"
    { printf '127.0.0.1 localhost\n10.89.0.100 login\n'; for i in 1 2 3 4; do echo "10.89.0.$i node$i"; done; } >"$folder/hosts"
    cat >"$SLURM_CONF" <<CONF
ClusterName=test
SlurmctldHost=login
SlurmUser=root
# A requeued job waits for cred_expire seconds, by default 120.
AuthInfo=socket=$folder/munge,cred_expire=${REQUEUE_S:-10}
StateSaveLocation=$folder/state
SlurmctldPidFile=$folder/login.pid
SlurmctldLogFile=$folder/login.log
SlurmdSpoolDir=$folder/%n.spool
SlurmdPidFile=$folder/%n.pid
SlurmdLogFile=$folder/%n.log
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,bf_interval=2,sched_interval=2
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=node[1-4] CPUs=4 RealMemory=8000
PartitionName=main Nodes=ALL Default=YES MaxTime=1-0
PartitionName=spare Nodes=ALL PreemptMode=CANCEL
PartitionName=urgent Nodes=ALL PriorityTier=10
${SETTINGS:-}
CONF
    machine login "$@"
    enter login sh -ec 'ip link add lan type bridge; ip addr add 10.89.0.100/24 dev lan; ip link set lan up'
    mungekey --create --keyfile "$folder/munge.key"
    enter login munged --force --key-file "$folder/munge.key" --socket "$folder/munge" --pid-file "$folder/munge.pid" \
        --log-file "$folder/munge.log" --seed-file "$folder/munge.seed"
    enter login slurmctld
    for i in 1 2 3 4; do
        machine "node$i" "$@"
        ip link add eth0 netns "$(cat "$folder/node$i.init")" type veth peer name "node$i" netns "$(cat "$folder/login.init")"
        enter login ip link set "node$i" master lan up
        enter "node$i" sh -ec "ip addr add 10.89.0.$i/24 dev eth0; ip link set eth0 up; slurmd"
    done
    enter login srun --nodes 4 --immediate=60 --chdir / true
}

stop() { cat "$folder"/*.init | xargs kill -KILL; }

"${@:2}"
