<?xml version="1.0" encoding="UTF-8"?>
<!-- RocketMQ's own message store, to open what export_store writes. Only used by scripts/test_jars.sh. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>commitlake</groupId>
  <artifactId>rocketmq</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-store</artifactId>
      <version>5.3.3</version>
    </dependency>
  </dependencies>
</project>
