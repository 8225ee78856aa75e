name: toolchains
description: Installs the releases that CONTRIBUTING.md names. Those of a runner are older.
runs:
  using: composite
  steps:
    - run: rustup toolchain install 1.100 --profile default --no-self-update && rustup default 1.100
      shell: bash
    - uses: actions/setup-go@v7
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: "25"
    - run: |
        curl -fsS https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz |
          tar -xz -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-3.10.3/bin" >> "$GITHUB_PATH"
      shell: bash
    - uses: actions/setup-node@v7
      with:
        node-version: "26"
    - uses: actions/setup-python@v7
      with:
        python-version: "3.15"
