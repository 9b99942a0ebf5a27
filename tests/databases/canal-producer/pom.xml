<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>feeds</groupId><artifactId>canal-producer</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>com.alibaba.otter</groupId><artifactId>canal.parse</artifactId><version>1.1.7</version></dependency>
    <dependency><groupId>com.alibaba.otter</groupId><artifactId>connector.core</artifactId><version>1.1.7</version></dependency>
    <dependency><groupId>com.alibaba.otter</groupId><artifactId>connector.rocketmq</artifactId><version>1.1.7</version></dependency>
  </dependencies>
</project>
