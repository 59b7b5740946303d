# One pool. configure.py adds its servers and the settings that decide where a key goes.
cache:
  listen: 127.0.0.1:22121
  # Use true for Redis servers.
  redis: false
  # In milliseconds. Without it, twemproxy waits forever for a hung server.
  timeout: 1000
