#!/bin/sh
# Follows config/web at the URL $M with curl alone. It reads the key after each connection and each change, so it cannot miss the newest value.
# With `-Y 1 -y 15`, curl closes a connection that has been silent for 15 s.
while sleep 1; do
  curl -fsS -N -Y 1 -y 15 "$M/v1/watch?key=config/web" | while read -r line; do
    case $line in "event: open" | "event: change")
      curl -fsS -m 3 --retry 3 --retry-all-errors "$M/config/web" -o web.new -D web.head || break
      grep -qi ^metcd-member: web.head || break
      mv web.new web.json && echo "loaded $(cat web.json)"
    esac
  done
  echo "interrupted, web.json can be stale" >&2
done
