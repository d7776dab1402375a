# Apache Pulsar's functions worker with Vela's plug-in: docs/functions.md. From the root of the repository:
#   docker build -t vela-functions deploy/functions
FROM docker.io/library/maven:3.9-eclipse-temurin-25 AS build
COPY . /src
RUN /src/build

FROM docker.io/library/eclipse-temurin:25-jre
COPY --from=build /src/start /src/functions_worker.yml /src/log4j2.properties /worker/
COPY --from=build /src/target/worker.nar /worker/target/
COPY --from=build /src/target/lib /worker/target/lib
USER 10001:10001
WORKDIR /worker
ENV JAVA_OPTS=-XX:MaxRAMPercentage=50
EXPOSE 6750
ENTRYPOINT ["/worker/start", "downloadDirectory=/tmp/download"]
