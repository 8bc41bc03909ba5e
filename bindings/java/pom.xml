<?xml version="1.0" encoding="UTF-8"?>
<!-- The coordinates of the library. The script `build` puts this file into the jar, and needs no Maven. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>mandoline</groupId>
  <artifactId>mandoline</artifactId>
  <version>0.2.0</version>
  <name>Mandoline</name>
  <description>Lets Java callers and servers follow the keys of a job that Mandoline shards</description>
  <licenses>
    <license>
      <name>Apache-2.0</name>
    </license>
  </licenses>
  <properties>
    <maven.compiler.source>17</maven.compiler.source>
    <maven.compiler.target>17</maven.compiler.target>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <build>
    <sourceDirectory>src</sourceDirectory>
  </build>
</project>
