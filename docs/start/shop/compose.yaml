services:
  db:
    image: busybox
    init: true
    command: sh -c 'mkdir -p /www; echo 42 apples >/www/stock; exec httpd -f -p 5432 -h /www'
  web:
    image: busybox
    init: true
    command: httpd -f -p 80 -h /www
    environment: [VERSION=1]
    volumes: [./index.cgi:/www/cgi-bin/index.cgi:ro]
    ports: ["8080:80"]
    depends_on: [db]
  client:
    image: busybox
    init: true
    command: sh -c 'while :; do wget -qO- web; sleep 0.2; done'
    depends_on: [web]
