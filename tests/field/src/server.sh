#!/bin/sh
# The service manager of a seed's servers. Usage: server start HOST | stop HOST [SIGNAL] | restart NODE_ID
set -eu
case $1 in
  start)
    cd "$2"
    nsenter --net="/run/netns/$2" ./redis-server ./server.conf >>log 2>&1 </dev/null &
    echo $! >pid
    ;;
  stop)
    pid=$(cat "$2/pid")
    kill -s "${3:-TERM}" "$pid"
    while [ -e "/proc/$pid/exe" ]; do sleep 0.1; done
    # The last thread closes the files, and the next server needs this lock.
    flock "$2/nodes.conf" true
    ;;
  restart)
    file=$(grep -l "^$2 .*myself" -- */nodes.conf)
    sh "$0" stop "${file%/*}"
    sh "$0" start "${file%/*}"
    ;;
esac
