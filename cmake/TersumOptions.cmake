# Compile options that every target of this tree shares: link tersum_options PRIVATE.
if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "Build type" FORCE)
endif()
set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)

find_program(TERSUM_CCACHE ccache)
if(TERSUM_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  set(CMAKE_C_COMPILER_LAUNCHER ${TERSUM_CCACHE})
  set(CMAKE_CXX_COMPILER_LAUNCHER ${TERSUM_CCACHE})
endif()

# Sources are compiled several at a time: from scratch that takes a third of the time. Whoever changes one of them often
# is quicker with OFF.
option(CMAKE_UNITY_BUILD "Compile several sources at a time" ON)
set(CMAKE_UNITY_BUILD_BATCH_SIZE 28)

add_library(tersum_options INTERFACE)
set(warnings -Wall -Wextra -Wconversion -Wshadow)
if(CMAKE_UNITY_BUILD AND CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  list(APPEND warnings -Wno-subobject-linkage)  # which takes these sources for headers
endif()
if(TERSUM_WARNINGS_AS_ERRORS)
  list(APPEND warnings -Werror)
  target_compile_options(tersum_options INTERFACE $<$<COMPILE_LANGUAGE:CUDA>:--Werror=all-warnings>)
endif()
# Compressors promise the same bits on every machine and device: no silent fusing of multiply and add.
target_compile_options(tersum_options INTERFACE
  "$<$<COMPILE_LANGUAGE:C,CXX>:${warnings};-ffp-contract=off>"
  "$<$<COMPILE_LANGUAGE:CUDA>:-fmad=false;-Xcompiler=-Wall,-ffp-contract=off>")

if(CMAKE_CXX_COMPILER_ID STREQUAL GNU)  # collects its garbage less often: up to 800 MB, and 7 % quicker
  target_compile_options(tersum_options INTERFACE $<$<COMPILE_LANGUAGE:CXX>:--param=ggc-min-heapsize=800000>)
endif()

# For code that spends no time in loops over tensors: so it is built in little more than half the time.
set(TERSUM_QUICK_BUILD -Og)
if(TERSUM_SANITIZE MATCHES address AND CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  list(APPEND TERSUM_QUICK_BUILD --param=asan-instrumentation-with-call-threshold=200)
endif()
set(TERSUM_QUICK_BUILD "$<$<AND:$<COMPILE_LANGUAGE:CXX>,$<NOT:$<CONFIG:Debug>>>:${TERSUM_QUICK_BUILD}>")

# tersum_control_code(<target>): mostly decisions, and a few simple loops. -O3 would only take longer to build.
function(tersum_control_code target)
  if(TERSUM_SANITIZE)
    target_compile_options(${target} PRIVATE "${TERSUM_QUICK_BUILD}")
  elseif(CMAKE_CXX_COMPILER_ID STREQUAL GNU AND CMAKE_CXX_FLAGS_RELEASE MATCHES -O3)
    target_compile_options(${target} PRIVATE "$<$<CONFIG:Release>:-O2;-fvect-cost-model=dynamic;-fno-semantic-interposition>")
  endif()
endfunction()

# tersum_rare_code(<target> <sources>...): more sources for a target of control code. They decide once for a job or a call,
# not for each message or slice. So little but their loops is optimised, which is quicker. They are the objects <target>_rare.
function(tersum_rare_code target)
  add_library(${target}_rare OBJECT ${ARGN})
  target_sources(${target} PRIVATE $<TARGET_OBJECTS:${target}_rare>)
  foreach(property INCLUDE_DIRECTORIES COMPILE_DEFINITIONS COMPILE_OPTIONS)
    set_property(TARGET ${target}_rare PROPERTY ${property} $<TARGET_PROPERTY:${target},${property}>)
  endforeach()
  if(NOT TERSUM_SANITIZE)
    target_compile_options(${target}_rare PRIVATE "$<$<CONFIG:Release>:-O1;-ftree-vectorize>")
  endif()
endfunction()

if(TERSUM_SANITIZE)
  add_compile_options(-fsanitize=${TERSUM_SANITIZE} -fno-omit-frame-pointer -fno-sanitize-recover=all)
  add_link_options(-fsanitize=${TERSUM_SANITIZE})
  if(TERSUM_SANITIZE MATCHES "address,undefined")
    # Bad pointers stop the program without these checks, too. They would take as long to compile as all the rest.
    add_compile_options(-fno-sanitize=null,vptr,object-size,alignment,return,nonnull-attribute,returns-nonnull-attribute)
  endif()
  if(TERSUM_SANITIZE MATCHES "thread")
    add_compile_options(-Wno-tsan)  # Asio has fences, which g++ only warns about
  endif()
endif()

# tersum_room(<name> SOURCES ... [ROOMS ...] [LIBS ...]): the static library tersum_<name> of one room. ROOMS are the
# other rooms that it may include; every room may include include/tersum.
function(tersum_room name)
  cmake_parse_arguments(ROOM "" "" "SOURCES;ROOMS;LIBS" ${ARGN})
  add_library(tersum_${name} STATIC ${ROOM_SOURCES})
  target_link_libraries(tersum_${name} PUBLIC tersum_include PRIVATE tersum_options)
  target_link_libraries(tersum_${name} PUBLIC ${ROOM_LIBS})
  foreach(room IN LISTS ROOM_ROOMS)
    target_link_libraries(tersum_${name} PUBLIC tersum_${room})
  endforeach()
  target_include_directories(tersum_${name} PUBLIC $<BUILD_INTERFACE:${TERSUM_ROOMS_DIR}/${name}>)
endfunction()

# Each room's headers are included as "<room>/file.hpp"; only rooms that a target links are on its path.
set(TERSUM_ROOMS_DIR ${CMAKE_BINARY_DIR}/rooms)
foreach(room compressors scheduler transport src cuda)
  file(MAKE_DIRECTORY ${TERSUM_ROOMS_DIR}/${room})
  file(CREATE_LINK ${CMAKE_CURRENT_SOURCE_DIR}/${room} ${TERSUM_ROOMS_DIR}/${room}/${room} SYMBOLIC)
endforeach()
