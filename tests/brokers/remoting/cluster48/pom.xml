<?xml version="1.0" encoding="UTF-8"?>
<!-- RocketMQ 4.8.0 servers and client for the archive and publish tests. Only used by scripts/test_jars.sh. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>commitlake</groupId>
  <artifactId>cluster48</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-broker</artifactId>
      <version>4.8.0</version>
    </dependency>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-namesrv</artifactId>
      <version>4.8.0</version>
    </dependency>
  </dependencies>
</project>
