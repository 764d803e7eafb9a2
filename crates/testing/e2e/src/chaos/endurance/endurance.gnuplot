# Plots samples.csv, which `cargo xtask endurance` writes.
set datafile separator ","
set datafile missing "NaN"
set datafile columnheaders
stats "samples.csv" using "minutes" name "minutes" nooutput

set terminal svg size 900,640 dynamic font "sans-serif,12" background "white"
set output "endurance.svg"
set border 3
set tics nomirror
set grid ytics
set key at graph 1, graph 1 left top reverse Left samplen 1
set lmargin 7
set rmargin 16
set xrange [0:minutes_max]
set xlabel "minutes" offset 0,0.5
set yrange [0:*]
set offsets 0, 0, graph 0.05, 0
set style data lines

# Each point is the mean of some samples, which keeps the file small.
step = minutes_max / 120
x(minutes) = floor(minutes / step) * step
of(member, name) = column(sprintf("m%d_%s", member, name))
# The line at 0 keeps gnuplot from failing if a server lacks a metric.
members = '0 notitle linecolor "black", for [m=0:2] "samples.csv" using (x(column("minutes"))):(of(m, name)) smooth unique title "m".m linetype m+1'

set multiplot layout 3,2
set title "Memory (MB)"
name = "memory_MB"
plot @members
set title "Files (MB)"
name = "files_MB"
plot @members, "" using (x(column("minutes"))):"m0_data_MB" smooth unique title "data" linecolor "black"
set title "File descriptors"
name = "descriptors"
plot @members
set title "Tasks"
name = "tasks"
plot @members
set title "Threads"
name = "threads"
plot @members
set title "Latency (ms)"
set logscale y
set yrange [0.1:2000]
unset offsets
plot for [call in "write read"] for [p in "p50 p99"] "samples.csv" \
    using (x(column("minutes"))):(column(call."_".p."_ms")) smooth unique title call." ".p
unset multiplot
