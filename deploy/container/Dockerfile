# The image of the broker. From the root of the repository:   docker build -f deploy/container/Dockerfile -t vela .
# With a program that is built already:
#   deploy/container/build target/container/image PATH/vela
#   docker build -f deploy/container/Dockerfile --build-context build=target/container -t vela deploy/container
FROM docker.io/library/rust:1.95-slim-bookworm AS build
# git for glommio's build script, and Python for scripts/notices.py.
RUN apt-get update && apt-get install --yes --no-install-recommends git python3 && rm -rf /var/lib/apt/lists
WORKDIR /src
COPY . .
# For `vela --version`: --build-arg SOURCE_COMMIT=$(git rev-parse --short HEAD)
ARG SOURCE_COMMIT
RUN deploy/container/build /image

FROM scratch
COPY --from=build /image /
# The owner of a new volume is that of this directory.
COPY --from=build --chown=10001:10001 /image/data /data
# By number, so that Kubernetes can tell that it is not root.
USER 10001:10001
ENV VELA_DATA_DIR=/data
# A new volume gets a key and a super user's token in /data/auth, and clients need a token.
ENV VELA_AUTHENTICATION_BOOTSTRAP=true
# It has the address to listen on. As a file, it yields to every setting that you give, and to a file of your own.
ENV VELA_CONF=/etc/vela.conf
VOLUME /data
EXPOSE 6650 8080
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/vela"]
