<?php
// Servers on one machine would share PHP's folder of sessions, which servers on several hosts do not.
$folder = getcwd() . "/sessions-" . $_SERVER["SERVER_PORT"];
is_dir($folder) || mkdir($folder);
session_save_path($folder);
session_start();
$_SESSION["count"] = ($_SESSION["count"] ?? 0) + 1;
echo json_encode(["count" => $_SESSION["count"], "server" => getmypid()]);
