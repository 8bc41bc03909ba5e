# The default rules of the shield. Each refuses requests that people, crawlers and API clients do not send.
# To let one pass, put a rule with `action: allow` into the section `shield`, or list the rules to keep in `default_rules`.

# Files that a server should never show, and that scanners look for.
- name: secret-files
  methods: [GET, HEAD]
  path:
    - /.env
    - /.env.*
    - /.git/*
    - /.svn/*
    - /.hg/*
    - /.aws/*
    - /.ssh/*
    - /.htaccess
    - /.htpasswd
    - /wp-config.php*
  action: refuse

# The way out of the folder that a server shows. Browsers and crawlers send resolved paths.
- name: path-traversal
  path: '*/../*'
  action: refuse
- name: path-traversal
  query: ['*=../../../*', '*../*etc/passwd*', '*../*win.ini*']
  action: refuse

# Line ends and zeros, which could end a header or a file name.
- name: control-characters
  path: ["*\r\n*", "*\0*"]
  action: refuse
- name: control-characters
  query: ["*\r\nset-cookie:*", "*\r\nhttp/1*"]
  action: refuse

# Code for known holes: Log4Shell, Shellshock and Struts.
- name: injected-code
  headers: {'*': ['*${jndi:*', '() {*']}
  action: refuse
- name: injected-code
  query: ['*${jndi:*', '*() { :*']
  action: refuse
- name: injected-code
  headers: {content-type: ['*%{*', '*${*']}
  action: refuse

# Some programs take this header for the address of their own proxy (httpoxy).
- name: proxy-header
  headers: {proxy: '*'}
  action: refuse

# Tools that look for holes, and say so.
- name: scanner-tools
  headers:
    user-agent:
      - '*acunetix*'
      - '*dirbuster*'
      - '*feroxbuster*'
      - '*fuzz faster u fool*'
      - '*gobuster*'
      - '*masscan*'
      - '*netsparker*'
      - '*nikto*'
      - '*nuclei*'
      - '*openvas*'
      - '*sqlmap*'
      - '*wpscan*'
      - '*zgrab*'
  action: refuse
