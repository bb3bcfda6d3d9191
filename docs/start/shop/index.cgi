#!/bin/sh
# The shop's only page. It asks the database at every request.
printf 'Content-Type: text/plain\r\n\r\n'
echo "version $VERSION sells $(timeout 5 wget -qO- db:5432/stock || echo nothing)"
